"""The memory audit detects every kind of mismatch between the writer's cache and the database."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import delete, insert, update

from benchmarks.one_thread import SingleThreadedServer
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.store import effects, resources
from rmctl.store.db import tables
from rmctl.store.maintenance import memory_audit
from rmctl.store.store import Store
from tests.support.builders import a_pool
from tests.support.stores import bypass_writer

JOB = Ref("job", "b0.primary.j", "default")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[SingleThreadedServer]:
    with closing(SingleThreadedServer(tmp_path, nodes=1)) as server:
        server.run(1)
        server.store.write(lambda tx: resources.labelled(tx, "job", "rmctl/bundle", "b0"))
        yield server


def differing(store: Store) -> list[str]:
    """Returns the mismatches: resources by name, and cached lists by table."""
    return sorted(finding.where.partition(" of ")[0] for finding in memory_audit.verify(store.writer))


def test_a_healthy_server_has_no_findings(server: SingleThreadedServer) -> None:
    effect = Effect("Other", "other/1", "nobody", {"pair": (1, 2)})
    server.store.write(lambda tx: effects.record(tx, resources.get(tx, JOB), effect))
    assert differing(server.store) == []


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (update(tables.allocations).values(cores=9), ["allocations"]),
        (update(tables.instances).values(state="exited"), ["instances"]),
        (update(tables.effects).values(request="{}"), ["effects"]),
        (update(tables.effects).values(request="{"), ["effects"]),
        (update(tables.node_facts).values(boot_id="other"), ["node_facts"]),
        (update(tables.node_scalars).values(allocated=7), ["node_scalars"]),
        (insert(tables.node_blocks).values(node="node-0", reason="cordoned", cause="", since=0), ["node_blocks"]),
        (delete(tables.events).where(tables.events.c.kind == "job"), ["events"]),
        (delete(tables.labels), ["labelled"]),
        (update(tables.resources).values(owner=None), [str(JOB), "owned"]),
    ],
)
def test_an_externally_modified_row_is_detected(server: SingleThreadedServer, change: Any, expected: list[str]) -> None:
    with bypass_writer(server.store) as tx:
        tx.write(change)
    assert differing(server.store) == expected


def test_stale_negative_cache_entries_are_detected_in_every_batch(server: SingleThreadedServer) -> None:
    refs = [Ref("pool", f"p{number:03}") for number in range(memory_audit.AUDIT_BATCH_SIZE + 1)]
    server.store.write(lambda tx: [resources.find(tx, ref) for ref in refs])
    with bypass_writer(server.store) as tx:
        for ref in refs:
            resources.create(tx, ref, a_pool())
    assert differing(server.store) == list(map(str, refs))
