"""The client scenarios, called stories, during which the server is killed.

Each story starts from the final state of another one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.names import Ref
from rmctl.store import effects, nodes, resources
from rmctl.store.db.transaction import Tx
from tests.crash.cloud import FULL, OPEN, REGION, a_tier
from tests.crash.life import ServerRun
from tests.support.builders import a_bundle, a_job_entry

BUNDLE = Ref("bundle", "ch-1", "default")
SPARES = Ref("spare-pool", "default")
TEMPLATE = Ref("template", "web", "default")
GONE = "gone"


@dataclass(frozen=True)
class Story:
    """`after` names the preceding story. `applied` lists the specs that this story applies, in order."""

    name: str
    run: Callable[[ServerRun], None]
    after: str | None = None
    applied: tuple[str, ...] = ()
    has_cloud: bool = False
    """Whether the story needs a cloud provider."""


def _document(version: int, **more: Any) -> Document:
    return a_bundle(a_job_entry("web", env={"VERSION": str(version)}), pool="default", **more)


def _template(life: ServerRun) -> None:
    """Create a template that has the job's name and supplies its defaults."""

    def write(tx: Tx) -> None:
        if resources.find(tx, TEMPLATE) is None:
            resources.create(tx, TEMPLATE, {"workingDir": "work"})

    life.write(write)


def _apply(life: ServerRun, document: Document | None) -> None:
    """Make the same write as the API, then record the acknowledgement to the client."""

    def write(tx: Tx) -> None:
        bundle = resources.find(tx, BUNDLE)
        if document is None:
            if bundle is not None:
                resources.request_deletion(tx, bundle)
        elif bundle is None:
            resources.create(tx, BUNDLE, document, finalizers=("rmctl/jobs",))
        else:
            resources.replace(tx, bundle, document=document)

    life.write(write)
    life.acknowledge(_spec_text(document))


def _spec_text(document: Document | None) -> str:
    return GONE if document is None else canonical(document)


def _start_pending(tx: Tx) -> bool:
    return any(record.kind == "StartJob" and not record.final for record in effects.list_all(tx))


def _delete_while_pending(life: ServerRun) -> None:
    _apply(life, _document(1))
    life.until(_start_pending)
    _apply(life, None)


def _fail(life: ServerRun) -> None:
    """Make the job's process fail, and wait for it to restart."""
    with _read(life) as tx:
        (running,) = [i for i in nodes.list_instances(tx) if i.alive]
    life.outside.end(running.id, life.scheduler.now)
    life.until(lambda tx: any(i.alive and i.id != running.id for i in nodes.list_instances(tx)))


def _read(life: ServerRun):  # type: ignore[no-untyped-def]
    assert life.store is not None
    return life.store.read()


def _add_tier(tx: Tx, zones: Sequence[str]) -> None:
    pool = resources.get(tx, Ref("pool", "default"))
    fixed = [tier for tier in pool.document["tiers"] if tier["scaleOut"] == "fixed"]
    resources.replace(tx, pool, document={**pool.document, "tiers": [*fixed, a_tier(*zones)]})


def _scale_out(life: ServerRun, zones: Sequence[str]) -> None:
    """Apply a job that requires launching a cloud instance."""
    life.write(partial(_add_tier, zones=zones))
    _apply(life, LARGE)


def _refill(life: ServerRun, zones: Sequence[str]) -> None:
    """Create a spare pool with one spare, and apply a job that consumes it."""

    def write(tx: Tx) -> None:
        _add_tier(tx, zones)
        shape = {"instanceType": "m", "region": REGION}
        resources.create(tx, SPARES, {"pool": "default", "targetCount": 1, "shape": shape})

    life.write(write)
    life.until(lambda tx: resources.get(tx, SPARES).status.ready == 1, every=0.5)
    _apply(life, LARGE)


def _shrink_spare_pool(life: ServerRun) -> None:

    def write(tx: Tx) -> None:
        spares = resources.get(tx, SPARES)
        resources.replace(tx, spares, document={**spares.document, "targetCount": spares.spec.target_count - 1})

    life.write(write)


def _delete_spare_pool(life: ServerRun) -> None:
    life.write(lambda tx: resources.request_deletion(tx, resources.get(tx, SPARES)))


LARGE = a_bundle(a_job_entry("web", requirements={"requiredCapacity": 6}), pool="default")
WITH_BACKUP = _document(3, resiliencePolicy={"sameNode": "forbid"})
FIRST, SECOND, THIRD = _spec_text(_document(1)), _spec_text(_document(2)), _spec_text(WITH_BACKUP)
STORIES = (
    Story("start", _template),
    Story("create", partial(_apply, document=_document(1)), after="start", applied=(FIRST,)),
    Story("replace", partial(_apply, document=_document(2)), after="create", applied=(SECOND,)),
    Story("second-copy", partial(_apply, document=WITH_BACKUP), after="create", applied=(THIRD,)),
    Story("fail", _fail, after="create"),
    Story("delete", partial(_apply, document=None), after="create", applied=(GONE,)),
    Story("delete-pending", _delete_while_pending, after="start", applied=(FIRST, GONE)),
    Story("buy", partial(_scale_out, zones=[OPEN]), after="start", applied=(_spec_text(LARGE),), has_cloud=True),
    Story(
        "buy-elsewhere",
        partial(_scale_out, zones=[FULL, OPEN]),
        after="start",
        applied=(_spec_text(LARGE),),
        has_cloud=True,
    ),
    Story("refill", partial(_refill, zones=[OPEN]), after="start", applied=(_spec_text(LARGE),), has_cloud=True),
    Story(
        "refill-elsewhere",
        partial(_refill, zones=[FULL, OPEN]),
        after="start",
        applied=(_spec_text(LARGE),),
        has_cloud=True,
    ),
    Story("end-a-spare", _shrink_spare_pool, after="refill", has_cloud=True),
    Story("end-spares", _delete_spare_pool, after="refill", has_cloud=True),
    Story("give-back", partial(_apply, document=None), after="buy", applied=(GONE,), has_cloud=True),
)
