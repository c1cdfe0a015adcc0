"""Validation of the launch settings that become part of an instance's user data."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from rmctl.resources.kinds.pool import FROM_SERVER, Install, Machine, Tier
from rmctl.resources.model import SpecFinding
from rmctl.resources.quoting import quoted

TOKEN_PLACEHOLDER = "{joinToken}"  # noqa: S105 (a placeholder)
"""The driver substitutes the join token for every occurrence in the user data."""
MAX_USER_DATA_BYTES = 16_384
"""EC2's limit, before base64 encoding. OCI allows more."""
RESERVED_BYTES = 6144
"""Space set aside for the boot script itself, the node's name and zone, the server address and the join token."""
SERVER_DOWNLOAD_BYTES = 1024
"""What the script needs on top of that to download the server's wheel."""
URL = re.compile(r"https?://([\w.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?([/?]\S*)?", re.IGNORECASE)
URL_WITH_LOGIN = re.compile(r"[^/]*//[^/?#]*@")
SHA256 = re.compile("[0-9a-fA-F]{64}")


def boot_findings(tier: Tier) -> Iterator[SpecFinding]:
    machine = tier.machine
    if machine is None:
        return
    if machine.install is not None:
        yield from _install(machine.install)
    if machine.setup is not None:
        yield from _setup(machine.setup)
    size = RESERVED_BYTES + _tier_bytes(tier, machine)
    if machine.installs_from_server:
        size += SERVER_DOWNLOAD_BYTES
    if size > MAX_USER_DATA_BYTES:
        message = (
            f"the user data could be up to {size} bytes, but the limit is {MAX_USER_DATA_BYTES}: "
            "shorten setup, for example by downloading a script, or use fewer labels"
        )
        yield SpecFinding("machine.setup" if machine.setup else "machine", size, message, "userDataTooLarge")


def _install(install: Install) -> Iterator[SpecFinding]:
    if install.url == FROM_SERVER:
        if install.sha256:
            message = "cannot be combined with url: server, whose wheel changes with each upgrade; remove it"
            yield SpecFinding("machine.install.sha256", install.sha256, message)
        return
    problem = _url_problem(install.url)
    if problem is not None:
        yield SpecFinding("machine.install.url", install.url, problem)
    if not SHA256.fullmatch(install.sha256):
        message = f"expected 64 hexadecimal digits, as printed by sha256sum, got {quoted(install.sha256)}"
        yield SpecFinding("machine.install.sha256", install.sha256, message)


def _url_problem(url: str) -> str | None:
    if URL_WITH_LOGIN.match(url):
        return "must not contain a user name or password: every process on the instance can read the user data"
    if not URL.fullmatch(url) or not url.isprintable():
        return f"expected an http:// or https:// URL without spaces, got {quoted(url)}"
    return _placeholder_problem(url)


def _setup(setup: str) -> Iterator[SpecFinding]:
    problem = "must not contain a null character" if "\0" in setup else _placeholder_problem(setup)
    if problem is not None:
        yield SpecFinding("machine.setup", setup, problem)


def _placeholder_problem(text: str) -> str | None:
    if TOKEN_PLACEHOLDER in text:
        return f"must not contain {TOKEN_PLACEHOLDER}, which is replaced with the join token"
    return None


def _tier_bytes(tier: Tier, machine: Machine) -> int:
    """Return how many bytes the tier's settings add to the user data, for the type with the most capabilities."""
    texts = (machine.setup or "", machine.install.url if machine.install else "")
    labels = sum(len(f" --label {key}={value}") for key, value in machine.labels.items())
    capabilities = (
        sum(len(f" --capability {name}") for name in shape.capabilities) for shape in tier.candidate_instance_types
    )
    scripts = sum(len(shlex.quote(text).encode(errors="replace")) for text in texts)
    permissions = sum(len(f" --allow {name}") for name in machine.allow)
    return scripts + labels + permissions + max(capabilities, default=0)
