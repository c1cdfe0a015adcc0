"""Write and wait helpers for the scripted scenarios that `World.play` runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

if TYPE_CHECKING:
    from tests.simulation.model.server import SimServer
    from tests.simulation.world import World


def write(world: World, work: Callable[[Tx], object]) -> None:
    """Retry a write until it succeeds, as a client would."""

    def done(server: SimServer) -> bool:
        server.store.write(work)
        return True

    while (server := world.server) is None or server.call(partial(done, server), 30.0) is not True:
        world.scheduler.sleep(0.5)


def put(ref: Ref, document: Document, tx: Tx) -> None:
    existing = resources.find(tx, ref)
    if existing is None:
        resources.create(tx, ref, document)
    elif not existing.deleting:
        resources.replace(tx, existing, document=document)


def delete(ref: Ref, tx: Tx) -> None:
    existing = resources.find(tx, ref)
    if existing is not None:
        resources.request_deletion(tx, existing)


def until(world: World, seconds: float, condition: Callable[[], bool]) -> None:
    end = world.scheduler.monotonic + seconds
    while not condition():
        assert world.scheduler.monotonic < end
        world.scheduler.sleep(0.2)
