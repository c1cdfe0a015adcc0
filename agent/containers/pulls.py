"""The state of one pull, for people."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rmctl.resources.records.images import registry_of

MB = 1_000_000
NO_SPACE = re.compile("no space left on device")
NO_ACCESS = re.compile(
    "unauthorized|access denied|requested access|authentication required|no basic auth|(^|: )denied:"
)
EXPIRED = re.compile("authorization token has expired")
NO_PLATFORM = re.compile("no matching manifest for|no match for platform|no image found in (manifest list|image index)")
NO_IMAGE = re.compile("manifest unknown|name unknown|not found$")
LASTING = (NO_SPACE, NO_ACCESS, EXPIRED, NO_PLATFORM, NO_IMAGE)
"""Failures that somebody has to mend. Until then another node may do better."""


class Progress:
    """How much of an image has arrived, from the engine's reports about its layers."""

    def __init__(self) -> None:
        self._layers: dict[str, tuple[int, int]] = {}

    def add(self, report: Mapping[str, Any]) -> None:
        """Engines report the bytes of a layer while it arrives, and at last only that it is complete."""
        layer, status, detail = report.get("id"), report.get("status"), report.get("progressDetail") or {}
        match detail:
            case {"current": int(current), "total": int(total)} if status == "Downloading" and layer:
                self._layers[layer] = current, total
        if status == "Download complete" and layer in self._layers:
            total = self._layers[layer][1]
            self._layers[layer] = total, total

    def __str__(self) -> str:
        """The layers that have not begun are not counted; empty before the first bytes."""
        layers = tuple(self._layers.values())
        if not layers:
            return ""
        return f"{sum(one[0] for one in layers) // MB} of {sum(one[1] for one in layers) // MB} MB"


def is_lasting(error: str) -> bool:
    return any(one.search(error) for one in LASTING)


def explain(reference: str, error: str, *, has_login: bool = False, helper_problem: str = "") -> str:
    """Why an image cannot be pulled, in one sentence; in the engine's own words if its reason is not a common one.

    `has_login` says that the job has a `container.login`, and `helper_problem` why a credential helper gave no login.
    """
    registry = registry_of(reference)
    log_in = f"run `docker login {registry}` or `podman login {registry}` on the node, as the user of its agent"
    if has_login:
        expired = f"the job's container.login for {registry} has expired; set its secret again"
        denied = (
            f"{registry} refuses the job's container.login: its password is wrong, or its user may not read this image"
        )
    elif helper_problem:
        expired = denied = f"{registry} denies access, and {helper_problem}"
    else:
        expired = f"the node's login for {registry} has expired; {log_in}"
        denied = f"{registry} denies access; if the image exists, give the job a container.login, or {log_in}"
    reasons = (  # the first match wins: Docker's message about a platform also ends with "not found"
        (NO_SPACE, "the disk of the container engine is full"),
        (EXPIRED, expired),
        (NO_ACCESS, denied),
        (NO_PLATFORM, "the image has no build for this node's CPU architecture"),
        (NO_IMAGE, "its registry has no such image"),
    )
    return f"{reference}: {next((reason for pattern, reason in reasons if pattern.search(error)), error)}"
