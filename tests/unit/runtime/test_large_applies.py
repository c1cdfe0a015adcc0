"""A large apply starts its resources in waves, without blocking other work."""

from __future__ import annotations

import re
from contextlib import closing

import pytest

from benchmarks.one_thread import SingleThreadedServer, SteppedEnvironment
from rmctl.api.http.explain.why import build_report
from rmctl.api.http.notices import list_warnings
from rmctl.api.http.problems import translate
from rmctl.controllers.fleet import domain
from rmctl.controllers.fleet.domain import TOTALS_DEBOUNCE_SECONDS, FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime.reconcile_loop import BULK_EVERY, CLAIM_BATCH_SIZE, GATHER_SECONDS, ReconcileLoop
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.errors import NotFound
from rmctl.store.store import Store

pytestmark = pytest.mark.slow

BUNDLES = 6 * CLAIM_BATCH_SIZE
RECONCILES_PER_TX = 2 * CLAIM_BATCH_SIZE


@pytest.fixture
def server(tmp_path):
    with closing(SingleThreadedServer(tmp_path, nodes=1, max_reconciles_per_tx=RECONCILES_PER_TX)) as server:
        server.create(BUNDLES)
        yield server


def jobs(store):
    with store.read() as tx:
        return {job.spec.bundle: job.status.phase for job in resources.list_all(tx, "job")}


def test_the_first_jobs_run_before_further_bundles_begin(server):
    server.report()
    server.store_responses()
    assert jobs(server.store) == {f"b{number}": "running" for number in range(CLAIM_BATCH_SIZE)}


def test_a_single_bundle_does_not_wait_for_a_large_apply(server):
    server.create(1)
    assert jobs(server.store)[f"b{BUNDLES}"] == "starting"
    assert len(jobs(server.store)) < BUNDLES / 2


def test_an_explicitly_enqueued_bundle_skips_the_backlog(server):
    server.store.write(lambda tx: queue.enqueue(tx, Ref("bundle", f"b{BUNDLES - 1}", "default")))
    server.wait(GATHER_SECONDS)
    assert jobs(server.store)[f"b{BUNDLES - 1}"] == "starting"


def test_a_waiting_bundle_reports_the_reason_and_a_remedy(server):
    with server.store.read() as tx:
        first, last = (build_report(tx, resources.get(tx, Ref("bundle", name, "default"))) for name in ("b0", "b191"))
    assert last.headline == "bundle/b191 is queued in a large apply, with 160 bundles still to start."
    assert last.steps == ("rmctl reconcile bundle/b191",)
    assert "large apply" not in first.headline


@pytest.mark.parametrize(("bundle", "hint"), [("b191", "rmctl reconcile bundle/b191"), ("b0", ""), ("other", "")])
def test_job_not_found_mentions_a_waiting_bundle(server, bundle, hint):
    with server.store.read() as tx, pytest.raises(NotFound) as raised:
        resources.get(tx, Ref("job", f"{bundle}.primary.web", "default"))
    problem = translate(raised.value)
    assert (problem.hint, "large apply" in problem.message) == (hint, bool(hint))


def test_a_large_apply_is_not_starved_by_other_keys(server):
    server.store.write(lambda tx: [queue.enqueue(tx, Ref("pool", f"p{number}")) for number in range(2 * BULK_EVERY)])
    for _ in range(BULK_EVERY // RECONCILES_PER_TX + 1):
        server.wait(GATHER_SECONDS)
    assert len(jobs(server.store)) == 2 * CLAIM_BATCH_SIZE


def test_a_large_apply_resumes_after_a_server_restart(server, tmp_path):
    server.close()
    clock = SteppedEnvironment()
    clock.time = server.clock.time
    with closing(Store.open(tmp_path, clock, WATCHES)) as store:
        fleet = Fleet(store)
        fleet.hydrate()
        ReconcileLoop(
            store,
            FleetDomain(fleet, clock),
            clock,
            {controller.kind: controller for controller in CONTROLLERS},
            started_at=clock.time,
        ).start()
        for _ in range(2):
            store.write(lambda _tx: None)
        assert list(jobs(store).values()) == ["starting"] * BUNDLES


@pytest.mark.parametrize(("nodes", "delays"), [(2, 1), (6, 3)])
def test_a_large_fleet_refreshes_its_totals_less_often(tmp_path, monkeypatch, nodes, delays):
    monkeypatch.setattr(domain, "LARGE_FLEET", 2)
    with closing(SingleThreadedServer(tmp_path, nodes=nodes)) as server:
        for _ in range(3):
            server.wait(2)  # the nodes send no heartbeats, and silent ones do not count
        server.run(1)
        claimed = []
        for _ in range(delays):
            server.wait(TOTALS_DEBOUNCE_SECONDS)
            server.wait(GATHER_SECONDS)
            with server.store.read() as tx:
                claimed.append(resources.get(tx, Ref("pool", "default")).status.claimed_capacity)
    assert claimed == [0] * (delays - 1) + [0.1]


def a_booking(number, now):
    return {
        "pool": "default",
        "amounts": {"cores": 1},
        "start": rfc3339(now + 600 * (number + 1)),
        "durationSeconds": 300,
    }


def a_template(_number, _now):
    return {"command": ["true"]}


@pytest.mark.parametrize(("kind", "spec_of"), [("reservation", a_booking), ("template", a_template)])
def test_a_burst_of_any_kind_yields_to_another_projects_bundle(tmp_path, kind, spec_of):
    refs = [Ref(kind, f"r{number}", "lab") for number in range(BUNDLES)]
    with closing(SingleThreadedServer(tmp_path, nodes=1, max_reconciles_per_tx=RECONCILES_PER_TX)) as server:
        server.store.write(
            lambda tx: [resources.create(tx, ref, spec_of(number, tx.now)) for number, ref in enumerate(refs)]
        )
        server.create(1)
        assert jobs(server.store) == {"b0": "starting"}
        with server.store.read() as tx:
            last = build_report(tx, resources.get(tx, refs[-1]))
            assert list_warnings(tx, "bundle", None) == ()
            assert f"{kind}s shown as Unknown" in list_warnings(tx, kind, "lab")[0]
    assert re.fullmatch(rf"{kind}/r191 is queued in a large apply, with \d+ {kind}s still to start\.", last.headline)


def test_a_burst_of_a_custom_kind_yields_to_a_single_change(tmp_path):
    late = Ref("cache", "late", "default")
    with closing(SingleThreadedServer(tmp_path, nodes=1)) as server:
        server.store.write(lambda tx: [resources.create(tx, Ref("cache", f"c{n}", "lab"), {}) for n in range(BUNDLES)])
        server.store.write(lambda tx: resources.create(tx, late, {}))
        claims = server.store.write(
            lambda tx: list(queue.claim(tx, queue.DEFINED, BUNDLES + 1, float, lease=queue.Lease(tx.new_uuid)))
        )
    assert [claim.ref for claim in claims].index(late) == queue.BULK_AFTER


def test_the_volumes_of_started_jobs_do_not_count_as_a_large_apply(server):
    refs = [Ref("volume", f"b{number}.data", "default") for number in range(2 * queue.BULK_AFTER)]

    def report_volumes(tx):
        for ref in refs:
            volume_requests.ensure(tx, ref)
        return queue.any_in_bulk(tx, "volume", None)

    assert not server.store.write(report_volumes)
