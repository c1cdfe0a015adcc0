"""A drain and its preview say what a job has to wait for, and whether an eviction would leave it down."""

from __future__ import annotations

from functools import partial

import pytest

from rmctl.api.http.operations import volumes
from rmctl.controllers.fleet import drains
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.migration import JOB_UID_LABEL
from rmctl.resources.records.effect import NO_IMAGE, NO_PROGRAM, PULL_REFUSED, Deferred, Rejected
from rmctl.store import queue, resources
from rmctl.store.specs import generations
from tests.fixtures.traffic_fleets import traffic_fleet_with_backup_secret  # noqa: F401
from tests.support.disrupted_shop import DB, NO_SECRET, PG, apply, check_programs, drain, process, shop
from tests.support.disruptions import alive, protect, silence, variants, waits_for
from tests.support.elastic_fleet import ref_of

pytestmark = pytest.mark.slow

FORCED = {"force": True, "reason": "fire"}
PROBLEMS = {
    "NoProgram": {"command": ["missing"]},
    "NoImage": {"image": "app:typo"},
    "NoFit": {"vcpu": 64},
    "WaitingForJob": {"after": {"migrate": "completed"}, "env": {"V": "2"}},
}


def block_update(fleet, reason):
    """Return the node of a job whose update cannot start, and what the drain says of that."""
    fleet.set_up(2)
    check_programs(fleet)
    fleet.pull_result = Deferred("no such tag", 1.0, PULL_REFUSED)
    apply(fleet, process("db"))
    if code := {"NoProgram": NO_PROGRAM, "NoImage": NO_IMAGE}.get(reason):
        fleet.refusal = lambda _agent, _start: Rejected("not found", code)
    others = [process("migrate", runToCompletion=True)] if reason == "WaitingForJob" else []
    apply(fleet, process("db", **PROBLEMS[reason]), *others)
    fleet.advance(2)
    assert waits_for(fleet, DB) == reason
    return fleet.get(DB).status.node


def lose_kept_spec(fleet):
    """As if the update had been pending since before an upgrade from 0.4.0."""
    job = fleet.get(DB)
    fleet.write(lambda tx: (generations.forget(tx, job.uid), queue.enqueue(tx, job.ref)))


def row_of(preview):
    return next(job for job in preview["jobs"] if job["job"] == "shop/primary/db")


def entry_of(fleet, node):
    return next(job for job in fleet.get(f"drain/{node}").status.jobs if job.job_id == "shop/primary/db")


@variants("reason", *PROBLEMS)
@pytest.mark.parametrize("timeout_ms", [0, 5000])
def test_a_forced_drain_says_that_a_job_with_a_blocked_update_stays_down(fleet, reason, timeout_ms):
    node = block_update(fleet, reason)
    lose_kept_spec(fleet)
    preview = fleet.preview_drain(node, **FORCED, timeoutMs=timeout_ms)
    drain(fleet, DB, **FORCED, timeoutMs=timeout_ms)
    fleet.advance(8, step=2)
    entry = entry_of(fleet, node)
    assert entry.start_problem.startswith("its update is deferred: ")
    assert (row_of(preview)["warning"], preview["warnings"], entry.reason, "shop.primary.db" in alive(fleet)) == (
        f"would stay down once it is evicted, because {entry.start_problem}",
        ["no job in shop/db will be running: its update cannot start"],
        f"was evicted; it cannot start again, because {entry.start_problem}",
        False,
    )


@variants("reason", *PROBLEMS)
def test_a_forced_drain_restarts_a_job_with_its_kept_spec_as_its_preview_says(fleet, reason):
    node = block_update(fleet, reason)
    fleet.refusal = lambda *_: None
    preview, before = fleet.preview_drain(node, **FORCED, timeoutMs=0), fleet.get(DB).status
    drain(fleet, DB, **FORCED, timeoutMs=0)
    fleet.advance(8, step=2)
    after = fleet.get(DB).status
    assert "stay down" not in row_of(preview)["warning"]
    assert (after.phase, after.run_fingerprint) == ("running", before.run_fingerprint)
    assert after.node != node


@variants("reason", "NoProgram", "NoImage")
def test_a_preview_believes_what_the_nodes_have_reported(fleet, reason):
    node = block_update(fleet, reason)
    row = row_of(fleet.preview_drain(node, timeoutMs=5000))
    drain(fleet, DB, timeoutMs=5000)
    fleet.advance(6, step=2)
    assert (row["target"], row["fits"], row["obstacle"]) == (None, False, entry_of(fleet, node).obstacle)


def test_force_is_not_suggested_for_a_job_that_would_stay_down(fleet):
    node = block_update(fleet, "NoProgram")
    lose_kept_spec(fleet)
    drain(fleet, DB, timeoutMs=1000)
    fleet.advance(4, step=2)
    assert "--force" not in fleet.condition(f"drain/{node}", "Stalled")[1]
    assert fleet.why(f"drain/{node}").steps == ("rmctl why job/shop/primary/db", f"rmctl uncordon {node}")


def test_a_forced_migration_stops_no_job_with_a_blocked_update(fleet):
    block_update(fleet, "NoProgram")
    before, labels = alive(fleet), {JOB_UID_LABEL: fleet.get(DB).uid}
    spec = {"job": "shop/primary/db", **FORCED}
    fleet.write(lambda tx: resources.create(tx, ref_of("migration/0000000a"), spec, labels=labels))
    fleet.advance(4, step=2)
    assert (alive(fleet), fleet.get("migration/0000000a").status.outcome) == (before, "aborted")


def test_a_forced_volume_move_warns_of_a_blocked_update(fleet):
    fleet.set_up(2)
    shop(fleet)
    shop(fleet, db=NO_SECRET)
    assert fleet.store.write(partial(volumes.forced_move_warnings, ref=ref_of(PG))) == []
    lose_kept_spec(fleet)
    problem = fleet.get(DB).status.deferred.message
    assert fleet.store.write(partial(volumes.forced_move_warnings, ref=ref_of(PG))) == [
        f"shop/primary/db would stay down once it is stopped, because its update is deferred: {problem}"
    ]


def test_a_preview_mentions_a_protection_that_ends_in_time(fleet):
    fleet.set_up(2)
    apply(fleet, process("db"))
    protect(fleet, DB, 20)
    status = fleet.get(DB).status
    row = row_of(fleet.preview_drain(status.node))
    assert (row["fits"], row["reason"]) == (True, f"once its protection ends at {rfc3339(status.protection.until)}")


def test_a_preview_names_the_obstacle_that_outlasts_a_protection(fleet):
    fleet.set_up(1)
    apply(fleet, process("db"))
    protect(fleet, DB, 20)
    row = row_of(fleet.preview_drain(fleet.get(DB).status.node, timeoutMs=30_000))
    assert (row["fits"], row["obstacle"]) == (False, "NoFit")


def test_a_preview_keeps_a_job_whose_update_is_protected_beyond_the_timeout(fleet):
    fleet.set_up(2)
    apply(fleet, process("db"))
    protect(fleet, DB, 60)
    apply(fleet, process("db", env={"V": "2"}))
    short, long = [row_of(fleet.preview_drain(fleet.get(DB).status.node, timeoutMs=ms)) for ms in (5000, 90_000)]
    until = rfc3339(fleet.get(DB).status.protection.until)
    assert (short["obstacle"], short["fits"]) == ("UpdateBlocked", False)
    assert (long["obstacle"], long["reason"]) == (None, f"once its protection ends at {until}")


def test_a_preview_says_that_a_silent_node_delays_a_move(fleet):
    fleet.set_up(2)
    apply(fleet, process("db"))
    node = fleet.get(DB).status.node
    silence(fleet, node)
    assert row_of(fleet.preview_drain(node))["reason"] == f"once {node} responds again or is declared lost"


def test_a_preview_names_the_protection_that_applies_if_a_silent_node_returns(fleet):
    fleet.set_up(2)
    apply(fleet, process("db"))
    protect(fleet, DB, 7200)
    node = fleet.get(DB).status.node
    silence(fleet, node)
    reason = row_of(fleet.preview_drain(node))["reason"]
    assert reason.startswith(f"once {node} is declared lost; if it responds again, shop/primary/db is protected")


def test_a_drain_does_not_expect_a_lost_node_to_release_a_held_job(fleet):
    fleet.set_up(2)
    apply(fleet, process("db", onDisconnect="hold"))
    silence(fleet, fleet.get(DB).status.node)
    drain(fleet, DB)
    (job,) = fleet.list("drain")[0].status.jobs
    assert "is not responding: waiting for it to return, or for `rmctl node lost" in job.reason


def test_a_drain_names_the_lost_node_that_holds_a_job_with_no_other_node(fleet):
    fleet.set_up(1)
    apply(fleet, process("db"))
    node = fleet.get(DB).status.node
    silence(fleet, node)
    early = row_of(fleet.preview_drain(node))
    fleet.advance(60, step=10)
    late = row_of(fleet.preview_drain(node))
    fleet.write(lambda tx: drains.request(tx, node, {}))
    entry = entry_of(fleet, node)
    assert entry.reason == f"{node} is lost: waiting for it to return, or for `rmctl node lost {node}`"
    assert (entry.status, entry.obstacle, early["obstacle"], late["obstacle"]) == ("stuck", *["NodeSilent"] * 3)
    plans = fleet.get(DB).status.plans
    fleet.advance(10, step=2)
    assert fleet.get(DB).status.plans <= plans + 1


def test_why_suggests_uncordoning_a_node_only_once_its_drain_is_done(fleet):
    fleet.set_up(1)
    apply(fleet, process("db"))
    node = fleet.get(DB).status.node
    drain(fleet, DB, **FORCED, timeoutMs=5000)
    apply(fleet, process("web"), name="blog")
    assert f"rmctl uncordon {node}" not in fleet.why("job/blog.primary.web").steps
    fleet.advance(10, step=2)
    assert fleet.why("job/blog.primary.web").steps[0] == f"rmctl uncordon {node}"
