"""Storing and deduplicating interruption notices from agents and operators."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.agents.messages import MalformedAgentMessage, parse_notice
from rmctl.api.agents.reports import AgentFacts
from rmctl.api.proto import agent_pb2 as wire
from rmctl.controllers.fleet import interruptions
from rmctl.controllers.registry import WATCHES
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.store import events, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock

REF = Ref("interruption", "node-a")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store.open(tmp_path / "data", FakeClock(), WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool()))
    opened.write(lambda tx: resources.create(tx, Ref("node", "node-a"), {"pool": POOL.name}))
    yield opened
    opened.close()


def notify(store: Store, **fields: Any) -> None:
    document = parse_notice(wire.Notice(**{"kind": "spotInterruption", **fields}))
    assert document is not None
    AgentFacts(store).notice("node-a", document)


def stored(store: Store) -> Any:
    with store.read() as tx:
        return resources.find(tx, REF)


def blocked(store: Store) -> list[tuple[str, str]]:
    with store.read() as tx:
        return [(row.reason, row.cause) for row in ledger.block_rows(tx, "node-a")]


def end(store: Store, outcome: str) -> None:
    def write(tx: Any) -> None:
        interruption = resources.get(tx, REF)
        resources.replace_status(tx, interruption, interruption.status.model_copy(update={"outcome": outcome}))

    store.write(write)


@pytest.mark.req("F280", "F281")
@pytest.mark.parametrize(
    ("message", "document"),
    [
        (
            wire.Notice(kind="spotInterruption", deadline=120, at=5.5),
            {"kind": "spot-interruption", "source": "agent", "deadline": rfc3339(120), "noticedAt": rfc3339(5.5)},
        ),
        (wire.Notice(kind="rebalanceRecommendation"), {"kind": "rebalance", "source": "agent"}),
        (wire.Notice(kind="of a later agent", deadline=-1), None),
    ],
)
def test_wire_notice_kinds_map_to_interruption_kinds(message: wire.Notice, document: dict[str, str] | None) -> None:
    assert parse_notice(message) == document


@pytest.mark.parametrize(("field", "value"), [("deadline", -1.0), ("deadline", float("nan")), ("at", float("inf"))])
def test_an_invalid_timestamp_is_rejected_with_the_field_name(field: str, value: float) -> None:
    with pytest.raises(MalformedAgentMessage, match=rf"^notice\.{field}: must be between"):
        parse_notice(wire.Notice(kind="spotInterruption", **{field: value}))


@pytest.mark.req("F298", "F299")
def test_a_notice_cordons_its_node_in_the_same_transaction_and_is_audited_once(store: Store) -> None:
    notify(store, deadline=120)
    assert blocked(store) == [("draining", "interruption/node-a")]
    notify(store, deadline=120, at=7)
    assert stored(store).generation == 1
    with store.read() as tx:
        audited = [event for event in events.list_for(tx, REF) if event.type == "AuditAppended"]
    assert [(event.message, event.count) for event in audited] == [("the agent on node-a reported an interruption", 1)]


def test_a_notice_for_a_node_that_was_deleted_is_dropped(store: Store) -> None:
    AgentFacts(store).notice("node-b", {"kind": "rebalance"})
    with store.read() as tx:
        assert resources.list_all(tx, "interruption") == ()


def test_later_notices_update_an_active_interruption_but_never_downgrade_it(store: Store) -> None:
    notify(store, kind="rebalanceRecommendation", at=5)
    first = stored(store)
    notify(store, deadline=120, at=6)
    notify(store, kind="rebalanceRecommendation", at=7)
    updated = stored(store)
    assert (updated.uid, updated.generation, updated.spec.kind, updated.spec.deadline) == (
        first.uid, 2, "spot-interruption", 120,
    )  # fmt: skip


@pytest.mark.parametrize("outcome", ["lapsed", "withdrawn"])
def test_a_notice_resent_after_its_interruption_ended_is_ignored(store: Store, outcome: str) -> None:
    notify(store, deadline=120)
    first = stored(store).uid
    end(store, outcome)
    notify(store, deadline=120, at=9)
    assert stored(store).uid == first
    notify(store, deadline=999)
    assert stored(store).uid != first


@pytest.mark.req("F295")
def test_a_notice_that_changes_nothing_is_recorded_unless_an_agent_only_resends_it(store: Store) -> None:
    notify(store, deadline=120)
    notify(store, deadline=120)
    store.write(lambda tx: interruptions.record(tx, "node-a", {"deadline": rfc3339(120), "source": "person"}))
    notify(store, kind="rebalanceRecommendation")
    with store.read() as tx:
        recorded = [event for event in events.list_for(tx, uid=stored(store).uid) if event.type == "NodeInterrupted"]
    assert sorted((event.payload["kind"], event.payload["source"], event.count) for event in recorded) == [
        ("rebalance", "agent", 1),
        ("spot-interruption", "person", 1),
    ]


def test_an_operator_can_repeat_a_simulated_interruption(store: Store) -> None:
    document = {"deadline": rfc3339(120), "source": "person"}
    first = store.write(lambda tx: interruptions.record(tx, "node-a", document))
    end(store, "withdrawn")
    again = store.write(lambda tx: interruptions.record(tx, "node-a", document))
    assert (again.outcome, again.interruption.uid != first.interruption.uid) == ("created", True)
    assert blocked(store) == [("draining", "interruption/node-a")]


def test_deleting_an_interruption_makes_its_node_schedulable(store: Store) -> None:
    notify(store, deadline=120)
    store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, REF)))
    assert blocked(store) == []


def test_deleting_a_node_enqueues_its_interruption(store: Store) -> None:
    notify(store, deadline=120)

    def delete(tx: Any) -> bool:
        node = resources.get(tx, Ref("node", "node-a"))
        node = resources.replace(tx, node, labels={"interruption": "spot-interruption"})
        queue.remove(tx, REF)
        resources.request_deletion(tx, node)
        return REF.name in [row.name for row in queue.list_all(tx) if row.kind == REF.kind]

    assert store.write(delete)
