"""After a server start, a node is unknown until its agent connects, and so are its jobs and their owners."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from rmctl.api.agents.messages import Hello
from rmctl.api.http.explain.why import build_report
from rmctl.api.http.pages.overview import overview
from rmctl.api.http.presentation import doubted, read_unheard, show
from rmctl.api.http.presenters.node import NodePresenter
from rmctl.api.http.queries import ListQuery
from rmctl.api.http.resources import lists, watches
from rmctl.cli.views.wire import ready
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.controllers.manager import Manager
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.resources.conditions import condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver, Instance, Inventory
from rmctl.resources.registry import BY_NAME
from rmctl.resources.selectors import Selector
from rmctl.store import changes, nodes, queue, resources
from rmctl.store.auth import node_credentials
from rmctl.store.capacity import ledger
from rmctl.store.store import Store
from tests.support.agent_facts import UnbatchedFacts
from tests.support.builders import POOL, a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import SeededClock

NODE, BUNDLE, JOB = Ref("node", "m1"), Ref("bundle", "db", "default"), Ref("job", "db.primary.web", "default")
SERVICE = Ref("node-service", "logs")
INVENTORY = Inventory(4000, 4, 4096, drivers=(Driver("process"),))
EVERYTHING = ListQuery(Selector(), Selector())
UNKNOWN, HEALTHY = ("Unknown", "NodeSilent"), ("True", "AllRunning")


class Stage:
    """One node with a bundle's job and a node service's job, under the real controllers."""

    def __init__(self) -> None:
        self.clock = SeededClock()
        self.store = Store.in_memory(self.clock, WATCHES)
        self.instances: tuple[Instance, ...] = ()
        manager = self.start_server().manager
        manager.fleet.hydrate()
        self.store.add_commit_hook(manager.reconciler)
        self.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
        self.store.write(lambda tx: node_credentials.issue_join(tx, "token", "m1", pool=POOL.name, ttl=60))
        self.credential = self.facts.hello(Hello("m1", "boot", INVENTORY, join_token="token")).credential
        self.store.write(lambda tx: resources.create(tx, BUNDLE, a_bundle(a_job_entry())))
        self.store.write(lambda tx: resources.create(tx, SERVICE, {"pool": POOL.name, "job": {"command": ["ship"]}}))
        self.after(1)
        now = self.clock.time
        with self.store.read() as tx:
            self.instances = tuple(
                Instance(a.uid, a.instance, "primary", "m1", 1, "ready", ready_at=now, at=now, job=a.owner.name)
                for a in ledger.list_allocations(tx)
            )
        self.connect().after(6)

    def start_server(self) -> Stage:
        """Take over the store. The first server's reconcile loop stays in place."""
        self.clock.time += 1
        self.manager = Manager(self.store, self.clock, {controller.kind: controller for controller in CONTROLLERS}, [])
        self.manager.take_over()
        self.facts = UnbatchedFacts(self.store)
        return self.after(1)

    def connect(self, inventory: Inventory = INVENTORY) -> Stage:
        hello = Hello("m1", "boot", inventory, credential=self.credential, instances=self.instances)
        self.facts.hello(hello)
        return self

    def after(self, seconds: float) -> Stage:
        self.clock.time += seconds
        self.store.write(lambda tx: queue.enqueue(tx, NODE) if resources.contains(tx, NODE) else None)
        return self

    def verdict(self, ref: Ref) -> tuple[str, str]:
        """Return the status and reason, after checking that a get, a list and the index agree."""
        with self.store.read() as tx:
            resource = resources.get(tx, ref)
            page = lists.page(tx, BY_NAME[ref.kind], None, EVERYTHING)
            (listed,) = (d for d in page.documents if d["metadata"]["uid"] == resource.uid)
            shown = (ready(show(tx, resource)), ready(listed), StatusIndex().read(tx).by_uid[resource.uid].health)
        (verdict,) = {health[1:3] for health in shown}
        return verdict


@pytest.fixture
def stage() -> Iterator[Stage]:
    stage = Stage()
    assert stage.verdict(BUNDLE) == HEALTHY
    yield stage
    stage.store.close()


def test_everything_on_a_node_is_unknown_until_it_reconnects(stage: Stage) -> None:
    refs = (NODE, JOB, BUNDLE, SERVICE)
    stage.start_server()
    assert list(map(stage.verdict, refs)) == [("Unknown", "Unheard"), UNKNOWN, UNKNOWN, UNKNOWN]
    with stage.store.read() as tx:
        index = StatusIndex().read(tx)
        assert build_report(tx, resources.get(tx, JOB)).headline == (
            "job/db/primary/web was running on m1, which has not connected since the server started."
        )
        assert overview(tx, index).sentence == "m1 has not reconnected. db may be down."
        assert not [key for key in index.condition_counts if key.kind == "bundle" and key.status == "True"]
    stage.connect()
    assert list(map(stage.verdict, refs)) == [("True", "Connected"), ("True", "Running"), HEALTHY, HEALTHY]


@pytest.mark.parametrize(
    ("fault", "reason"), [({"problem": "no directory"}, "AgentFailed"), ({"address": "10.9.9.9"}, "AddressChanged")]
)
def test_a_problem_of_the_node_does_not_keep_its_jobs_healthy(stage: Stage, fault: dict[str, str], reason: str) -> None:
    faulty, refs = replace(INVENTORY, **fault), (NODE, JOB, BUNDLE)
    stage.connect(faulty).after(6)
    before = list(map(stage.verdict, refs))
    assert before == [("False", reason), ("True", "Running"), HEALTHY]
    assert list(map(stage.start_server().after(6).verdict, refs)) == [("Unknown", "Unheard"), UNKNOWN, UNKNOWN]
    assert list(map(stage.connect(faulty).after(6).verdict, refs)) == before


def test_a_restart_writes_no_workload_and_gives_alerts_nothing_to_report(stage: Stage) -> None:
    def problems() -> Any:
        return stage.store.write(lambda tx: StatusIndex().read(tx).alertable(None))

    with stage.store.read() as tx:
        revision = changes.head(tx)
    before = problems()
    stage.start_server()
    assert problems() == before
    stage.connect().after(6)
    with stage.store.read() as tx:
        assert [change.ref for change in changes.since(tx, revision)] == [NODE, NODE]


def test_a_job_that_was_not_ready_is_unknown_too_and_its_alert_stays(stage: Stage) -> None:
    def problems() -> Any:
        return stage.store.write(lambda tx: StatusIndex().read(tx).alertable(None))

    stage.instances = tuple(replace(instance, ready=False) for instance in stage.instances)
    stage.connect().after(6)
    before = problems()
    assert stage.verdict(JOB) == ("False", "NotReady")
    assert (stage.start_server().verdict(JOB), problems()) == (UNKNOWN, before)


def test_an_unheard_node_can_be_declared_lost(stage: Stage) -> None:
    stage.start_server()
    lost = {"rmctl/lost": rfc3339(stage.clock.time)}
    stage.store.write(lambda tx: resources.replace(tx, resources.get(tx, NODE), annotations=lost))
    assert (stage.verdict(NODE), stage.verdict(JOB)[0]) == (("False", "Lost"), "False")


def test_a_node_whose_drain_is_done_reads_as_drained(stage: Stage) -> None:
    def detail() -> str:
        with stage.store.read() as tx:
            return NodePresenter(resources.get(tx, NODE), tx.now).detail().rpartition(", ")[2]

    stage.store.write(lambda tx: resources.create(tx, Ref("drain", "m1"), {"node": "m1"}))
    assert detail() == "draining (drain/m1)"
    stage.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, BUNDLE)))
    stage.instances = tuple(instance for instance in stage.instances if instance.job != JOB.name)
    stage.connect().after(6).after(6)
    assert detail() == "drained (drain/m1)"


@pytest.mark.parametrize("reconnects_before_the_watch", [False, True])
def test_a_watch_reports_that_the_node_has_reconnected(stage: Stage, reconnects_before_the_watch: bool) -> None:
    stage.start_server()
    with stage.store.read() as tx:
        revision = lists.page(tx, BY_NAME["bundle"], None, EVERYTHING).revision
    watch = watches.Watch(BY_NAME["bundle"], None, EVERYTHING, snapshot=False, revision=revision, bookmarks=True)
    if reconnects_before_the_watch:
        stage.connect()
    with stage.store.read() as tx:
        position, _ = watches.start(tx, watch)
    stage.connect()
    with stage.store.read() as tx:
        ((type_, bundle), (_, bookmark)), _ = watches.next_events(tx, watch, position)
        assert (type_, ready(bundle)[1:3]) == ("MODIFIED", HEALTHY)
        assert bookmark["metadata"]["resourceVersion"] == str(changes.head(tx))
        assert watches.next_events(tx, watch, position) == ([], True)


def test_a_watch_that_starts_between_a_hello_and_the_next_reconcile_reports_the_reconnect(stage: Stage) -> None:
    stage.start_server()
    with stage.store.read() as tx:
        revision = lists.page(tx, BY_NAME["bundle"], None, EVERYTHING).revision
    stage.store.write(lambda tx: [nodes.set_connected(tx, facts.node, True) for facts in nodes.all_facts(tx)])
    watch = watches.Watch(BY_NAME["bundle"], None, EVERYTHING, snapshot=False, revision=revision)
    with stage.store.read() as tx:
        events, _ = watches.next_events(tx, watch, watches.start(tx, watch)[0])
    assert [(type_, ready(bundle)[1:3]) for type_, bundle in events] == [("MODIFIED", HEALTHY)]


@pytest.mark.parametrize(("holder", "expected"), [("m1", UNKNOWN), ("m2", ("True", "Held"))])
def test_an_address_is_unknown_while_its_holder_is_unheard(stage: Stage, holder: str, expected: object) -> None:
    def show_as_held(tx: Any) -> object:
        address = resources.create(tx, Ref("address", "ingest"), {"ip": "192.0.2.10"})
        status = {"holders": (holder,), "observed_generation": 1, "conditions": (condition("Ready", True, "Held", ""),)}
        held = resources.replace_status(tx, address, address.status.model_copy(update=status))
        return ready(doubted(show(tx, held), read_unheard(tx, "address")))[1:3]

    assert stage.start_server().store.write(show_as_held) == expected
