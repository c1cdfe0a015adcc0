"""Finalizers: the cleanup that a deletion waits for, who does it, and when it is done."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.cli.views.wire import Document, World, metadata, title
from rmctl.resources.durations import format_duration


class Keeper(NamedTuple):
    """The owner removes the finalizer once the condition is met."""

    owner: str
    condition: str


KEEPERS = {
    "rmctl/jobs": Keeper("the bundle or node service", "all of its jobs are deleted"),
    "rmctl/services": Keeper("the node", "the node services on it have stopped"),
    "rmctl/instance": Keeper("the job", "none of its instances can be alive"),
    "rmctl/effects": Keeper("the server", "none of its effects is pending"),
}
UNKNOWN = Keeper("another manager", "that manager removes it")


def rows(document: Document, world: World) -> list[tuple[str, ...]]:
    """Finalizer, owner, age of the deletion and condition; empty unless the resource is being deleted."""
    age = world.since(metadata(document).get("deletionTimestamp"))
    if age is None:
        return []
    found = ((str(name), KEEPERS.get(name, UNKNOWN)) for name in metadata(document).get("finalizers") or ())
    return [
        (name, f"kept by {owner}", format_duration(age), f"until {condition}") for name, (owner, condition) in found
    ]


def next_steps(document: Document) -> list[str]:
    """The commands for a deletion that does not finish; empty unless the resource is being deleted."""
    if metadata(document).get("deletionTimestamp") is None:
        return []
    name = title(document)
    return [f"rmctl why {name}   or, to skip the cleanup, rmctl delete --force --reason TEXT {name}"]
