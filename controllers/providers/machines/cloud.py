"""The interface of a cloud, which has one implementation for each provider of machines."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, Protocol

from rmctl.controllers.machine_requests import Machine, MachineRequest, Refusal
from rmctl.resources.kinds.pool import TAG_PREFIX

FLEET_TAG, EFFECT_TAG = f"{TAG_PREFIX}fleet", f"{TAG_PREFIX}effect"
POOL_TAG, TIER_TAG, NODE_TAG = f"{TAG_PREFIX}pool", f"{TAG_PREFIX}tier", f"{TAG_PREFIX}node"
ANY = "*"
"""In the tags of a list: the machine has the tag, with whatever value."""
CONNECT_SECONDS, READ_SECONDS = 3.0, 20.0
MAX_CONSOLE_CHARS = 65_536

Meaning = Refusal | Literal["NOT_FOUND", "MISMATCH", "LATER", "THROTTLED", "UNKNOWN"]
"""What is known after a failed call.

A refusal: it did not happen. NOT_FOUND: there is no such machine, or not yet. MISMATCH: another request had this token.
LATER: it did not happen, and the same call may succeed. THROTTLED: the same, for every call to the region. UNKNOWN: it
may have happened.
"""


class CallFailed(Exception):
    """A call to a cloud failed. The text is for people, and has no credentials in it."""

    def __init__(self, meaning: Meaning, message: str) -> None:
        super().__init__(message)
        self.meaning = meaning


def unreadable(provider: str) -> CallFailed:
    """The failure of a call whose answer comes from another server, such as the page of a proxy."""
    return CallFailed("UNKNOWN", f"{provider} sent an answer that is not one of its API: check the region and endpoint")


def unexpected(provider: str, error: Exception) -> CallFailed:
    """The failure of a call for which the SDK raised an undocumented error. Its text may quote credentials."""
    return CallFailed("UNKNOWN", f"the {provider} SDK failed with {type(error).__name__}")


class Cloud(Protocol):
    """One provider. Every method makes its calls without retries, and raises CallFailed. Thread-safe.

    `region` is that of machines whose id names none.
    """

    provider: str
    region: str

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> Machine:
        """Launch one machine with these tags, or return the one that an equal call with this token has launched."""
        ...

    def terminate(self, region: str, machine: str) -> None:
        """Terminate a machine, by the id that it has within its region. May be repeated."""
        ...

    def find(self, region: str, machine: str) -> Machine | None:
        """One machine, by the id that it has within its region; None if there is none, or if it is not listed yet."""
        ...

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[Machine, ...]:
        """The machines with all of these tags, with those that have ended lately: the whole list, or an error.

        The value `ANY` stands for every value.
        """
        ...

    def console_output(self, region: str, machine: str) -> str:  # noqa: ARG002
        """The last MAX_CONSOLE_CHARS of an instance's serial console; "" if there is no output, or no console.

        The text is not redacted. The call can take many seconds, and should precede the termination.
        """
        return ""


def has_tags(found: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    return all(key in found and value in (ANY, found[key]) for key, value in wanted.items())


def tags_of(fleet: str, effect: str, request: MachineRequest) -> dict[str, str]:
    """The tags of the request, and those by which a machine is found. Users cannot replace these."""
    own = {FLEET_TAG: fleet, EFFECT_TAG: effect, POOL_TAG: request.pool}
    own |= {TIER_TAG: request.tier, NODE_TAG: request.node}
    return {"Name": request.node, **request.tags, **own}
