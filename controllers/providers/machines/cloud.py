"""The interface that each cloud provider implements."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, Protocol

from rmctl.controllers.cloud.provider_requests import CloudInstance, MachineRequest, RejectionCode
from rmctl.resources.kinds.pool import TAG_PREFIX

FLEET_TAG, EFFECT_TAG = f"{TAG_PREFIX}fleet", f"{TAG_PREFIX}effect"
POOL_TAG, TIER_TAG, NODE_TAG = f"{TAG_PREFIX}pool", f"{TAG_PREFIX}tier", f"{TAG_PREFIX}node"
ANY = "*"
"""A wildcard in a tag filter, which matches any value as long as the tag is present."""
CONNECT_SECONDS, READ_SECONDS = 3.0, 20.0
MAX_CONSOLE_CHARS = 65_536

FailureKind = RejectionCode | Literal["NOT_FOUND", "MISMATCH", "LATER", "THROTTLED", "UNKNOWN"]
"""The classification of a failed call.

- A rejection code: the call had no effect.
- NOT_FOUND: the instance does not exist, or is not visible yet.
- MISMATCH: the token was already used for a different request.
- LATER: the call had no effect, and a retry may succeed.
- THROTTLED: like LATER, but applies to all calls to the region.
- UNKNOWN: the call may have taken effect.
"""
LISTING_REFUSALS: tuple[FailureKind, ...] = ("CREDENTIALS", "NOT_FOUND")
"""How `list_all` fails for lack of access. OCI reports a compartment that the user may not read as not found."""


class CallFailed(Exception):
    """A cloud API call failed. The message is shown to users, and never contains credentials."""

    def __init__(self, meaning: FailureKind, message: str) -> None:
        super().__init__(message)
        self.kind = meaning


def unreadable(provider: str) -> CallFailed:
    """Return the error for a response that did not come from the provider's API, such as a proxy's error page."""
    return CallFailed("UNKNOWN", f"{provider} sent a response that is not from its API: check the region and endpoint")


def unexpected(provider: str, error: Exception) -> CallFailed:
    """Return the error for an undocumented SDK exception. Its message is omitted, since it may quote credentials."""
    return CallFailed("UNKNOWN", f"the {provider} SDK failed with {type(error).__name__}")


class Cloud(Protocol):
    """A cloud provider client. Methods are thread-safe, never retry, and raise CallFailed on failure.

    `region` is the default for instance ids that do not include one.
    """

    provider: str
    region: str

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> CloudInstance:
        """Launch an instance with these tags.

        `token` is an idempotency token: repeating an identical call returns the instance that the first call launched,
        unless the cloud `lacks_launch_tokens`.
        """
        ...

    def terminate(self, region: str, machine: str, *, force: bool = False) -> None:
        """Terminate an instance. `machine` is its id, without the region prefix. Idempotent.

        Without `force`, a provider file may only start a shutdown. AWS and OCI complete a termination on their own.
        """
        ...

    def find(self, region: str, machine: str) -> CloudInstance | None:
        """Look up an instance by its id within the region. Returns None if it does not exist or is not visible yet."""
        ...

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[CloudInstance, ...]:
        """List the instances that have all these tags, including recently terminated ones.

        The list is never partial, unless the cloud `has_incomplete_listings`. The tag value `ANY` matches any value.
        """
        ...

    def console_output(self, region: str, machine: str) -> str:  # noqa: ARG002
        """Return the last MAX_CONSOLE_CHARS of the serial console, or "" if there is no output or no console.

        The output is not redacted. The call can take many seconds, and should be made before termination.
        """
        return ""

    def billing_period(self) -> float:
        """Return the seconds for which the cloud bills as soon as they have started, or 0."""
        return 0.0


def has_tags(tags: Mapping[str, str], required: Mapping[str, str]) -> bool:
    return all(key in tags and value in (ANY, tags[key]) for key, value in required.items())


def tags_of(fleet: str, effect: str, request: MachineRequest) -> dict[str, str]:
    """Return the request's tags plus the identifying tags, which users cannot override."""
    system_tags = {FLEET_TAG: fleet, EFFECT_TAG: effect, POOL_TAG: request.pool}
    system_tags |= {TIER_TAG: request.tier, NODE_TAG: request.node}
    return {"Name": request.node, **request.tags, **system_tags}
