"""Human-readable progress and error messages for image pulls."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rmctl.resources.records.images import registry_of

MB = 1_000_000
NO_SPACE = re.compile("no space left on device|disk quota exceeded", re.IGNORECASE)
NO_ACCESS = re.compile(
    r"unauthorized|access denied|requested access|authentication required|no basic auth|(^|: )denied(:|$| - )"
    r"|\b403 \(?forbidden",
    re.IGNORECASE | re.MULTILINE,
)
EXPIRED = re.compile("authorization token has expired")
NO_PLATFORM = re.compile("no matching manifest for|no match for platform|no image found in (manifest list|image index)")
NO_IMAGE = re.compile("manifest unknown|name unknown|not found$")
PERMANENT_ERRORS = (NO_SPACE, NO_ACCESS, EXPIRED, NO_PLATFORM, NO_IMAGE)
"""Failures that need operator action. In the meantime, the pull may succeed on another node."""
UNREACHABLE = re.compile(
    r"dial (tcp|udp)|while waiting for connection|deadline exceeded|handshake timeout|x509: |HTTP response to HTTPS"
    r"|\b50[234] \(?(Bad Gateway|Service Unavailable|Gateway Time)"
)


class PullProgress:
    """Download progress of an image, aggregated from the engine's per-layer reports."""

    def __init__(self) -> None:
        self._layers: dict[str, tuple[int, int]] = {}

    def add(self, report: Mapping[str, Any]) -> None:
        """Record a report. Engines send byte counts during a download, but only a status when it completes."""
        layer, status, detail = report.get("id"), report.get("status"), report.get("progressDetail") or {}
        match detail:
            case {"current": int(current), "total": int(total)} if status == "Downloading" and layer:
                self._layers[layer] = current, total
        if status == "Download complete" and layer in self._layers:
            total = self._layers[layer][1]
            self._layers[layer] = total, total

    def __str__(self) -> str:
        """Layers that have not started downloading are not counted. Empty until the first bytes arrive."""
        layers = tuple(self._layers.values())
        if not layers:
            return ""
        return f"{sum(layer[0] for layer in layers) // MB} of {sum(layer[1] for layer in layers) // MB} MB"


def is_permanent(error: str) -> bool:
    return any(pattern.search(error) for pattern in PERMANENT_ERRORS)


def lacks_space(error: str) -> bool:
    return NO_SPACE.search(error) is not None


def is_unreachable(error: str) -> bool:
    return UNREACHABLE.search(error) is not None


def explain(reference: str, error: str, *, has_login: bool = False, helper_problem: str = "") -> str:
    """Return a one-sentence reason for a failed pull. Unrecognized errors are passed through unchanged.

    `has_login` is True if the job sets `container.login`. `helper_problem` is the credential helper's error, if any.
    """
    registry = registry_of(reference)
    log_in = f"run `docker login {registry}` or `podman login {registry}` on the node, as the agent's user"
    if has_login:
        expired = f"the job's container.login for {registry} has expired; update its secret"
        denied = (
            f"{registry} rejected the job's container.login: the password is wrong, or the user cannot pull this image"
        )
    elif helper_problem:
        expired = denied = f"{registry} denied access, and {helper_problem}"
    else:
        expired = f"the node's login for {registry} has expired; {log_in}"
        denied = f"{registry} denied access; if the image exists, set the job's container.login, or {log_in}"
    reasons = (  # the first match wins: Docker's message about a platform also ends with "not found"
        (NO_SPACE, "the container engine's disk is full"),
        (EXPIRED, expired),
        (NO_ACCESS, denied),
        (NO_PLATFORM, "the image is not available for this node's CPU architecture"),
        (NO_IMAGE, "image not found in the registry"),
    )
    return f"{reference}: {next((reason for pattern, reason in reasons if pattern.search(error)), error)}"
