"""The drain controller: which jobs are migrated, which are stuck and why, and when the drain ends."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.kinds.drain.controller import DrainState, next_phase
from rmctl.controllers.kinds.drain.jobs import ObservedJob
from rmctl.controllers.kinds.drain.view import DrainView
from rmctl.controllers.runtime.decision import Apply, Decision
from rmctl.resources import conditions
from rmctl.resources.kinds.drain import Drain, DrainStatus
from rmctl.resources.kinds.job import Clock, Deferral, Job, Move, MovePhase, MoveStep, Permit
from rmctl.resources.kinds.job_entry import SecretKey
from rmctl.resources.kinds.migration import Abort
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec, ReservationStatus
from rmctl.resources.names import Ref
from tests.support.drain_views import NOON, a_drain, a_job, a_move, a_pool_with, a_view, decide, here, job_states

NIGHTLY = {"cron": "0 22 * * *", "durationSeconds": 3600}


def after(drain: Drain, decision: Decision) -> Drain:
    assert isinstance(decision.status, DrainStatus)
    return replace(drain, status=decision.status.model_copy(update={"observed_generation": drain.generation}))


def phase_of(decision: Decision) -> str:
    assert isinstance(decision.status, DrainStatus)
    return decision.status.phase


def requested_migrations(decision: Decision) -> list[dict[str, Any]]:
    return [child.spec for child in decision.children if isinstance(child, Apply)]


def ready(decision: Decision) -> tuple[str, str]:
    assert isinstance(decision.status, DrainStatus)
    condition = conditions.find(decision.status.conditions, "Ready")
    assert condition is not None
    return condition.status, condition.reason


@pytest.mark.req("F250", "F255", "F256")
def test_every_job_gets_a_migration_with_its_strategy() -> None:
    drain = a_drain(strategy="overlap", strategies={"b/primary/db": "handover"}, reason="new kernel")
    first = decide(drain, a_view(here(a_job("web")), here(a_job("db"))))
    reason = "drain/a"
    assert requested_migrations(first) == [
        {"job": "b/primary/web", "strategy": "overlap", "reason": reason},
        {"job": "b/primary/db", "strategy": "handover", "reason": reason},
    ]
    assert requested_migrations(decide(a_drain(), a_view(here(a_job())))) == [
        {"job": "b/primary/web", "reason": "drain/a"}
    ]


def test_a_repeated_reconcile_generates_the_same_migration_name() -> None:
    refs = {decide(a_drain(), a_view(here(a_job())), seconds).children[0].ref for seconds in (0.0, 2.0)}
    assert len(refs) == 1


@pytest.mark.req("FA20")
def test_a_migration_in_progress_is_adopted() -> None:
    job = a_job()
    decision = decide(a_drain(), a_view(here(job, a_move(job, "preparing", target_node="b"))))
    assert (requested_migrations(decision), job_states(decision)[0][:2]) == ([], ("b/primary/web", "migrating"))


@pytest.mark.req("F258")
def test_jobs_are_planned_together_so_the_last_one_does_not_fit() -> None:
    decision = decide(a_drain(), a_view(here(a_job("web")), here(a_job("db")), spare_vcpu=1))
    assert [migration["job"] for migration in requested_migrations(decision)] == ["b/primary/web"]
    assert [state for _, state, _ in job_states(decision)] == ["migrating", "stuck"]
    assert job_states(decision)[1][2] == (
        "no node fits: 1 node has 0 vCPU free, 1 needed; 1 node is excluded: it is draining. "
        "Would fit if a node with 1 vCPU joined pool local: `rmctl node join b-1 --cpu 1 --pool local`"
    )


@pytest.mark.req("F257", "F259")
def test_a_failed_move_is_retried_later_unless_an_operator_aborted_it() -> None:
    job = a_job()
    failed = a_move(job, "aborted", by="d", reason="no response")
    view = a_view(here(job, failed))
    assert job_states(decide(a_drain(), view, 10.0)) == [("b/primary/web", "stuck", "its move failed: no response")]
    assert len(requested_migrations(decide(a_drain(), view, 40.0))) == 1
    spec = failed.spec.model_copy(update={"abort": Abort(reason="not today")})
    aborted = decide(a_drain(), a_view(here(job, replace(failed, spec=spec))), 40.0)
    assert requested_migrations(aborted) == []
    assert job_states(aborted)[0][2].startswith("its move was aborted: not today")


def test_only_a_forced_drain_moves_jobs_outside_the_disruption_windows() -> None:
    view = a_view(here(a_job()), pool=a_pool_with(disruption={"windows": [NIGHTLY]}))
    waiting = decide(a_drain(), view)
    assert (requested_migrations(waiting), phase_of(waiting)) == ([], "waiting")
    reason = "is waiting until 2026-03-02T22:00:00Z, when pool local allows moves; use --force to move it now"
    assert job_states(waiting)[0][2] == reason
    assert phase_of(decide(after(a_drain(), waiting), view, 601.0)) == "partial"
    long_drain = a_drain(timeoutMs=11 * 3_600_000)
    evening = after(long_drain, decide(long_drain, view))
    assert len(requested_migrations(decide(evening, view, 10 * 3600.0))) == 1
    assert len(requested_migrations(decide(a_drain(force=True, reason="now"), view))) == 1


def test_a_drains_deadline_is_never_extended() -> None:
    view = a_view(here(a_job()))
    drain = after(a_drain(timeoutMs=60_000), decide(a_drain(timeoutMs=60_000), view))
    longer = a_drain(drain.status, generation=2, timeoutMs=900_000)
    status = decide(longer, view, 30.0).status
    assert isinstance(status, DrainStatus)
    assert (status.ends_at, status.timeout_ms, status.started) == (NOON + 60, 60_000, NOON)


@pytest.mark.req("F275")
def test_an_empty_cloud_instance_is_terminated_and_a_registered_node_is_kept() -> None:
    assert phase_of(decide(a_drain(), a_view(provider="aws"))) == "terminating"
    assert phase_of(decide(a_drain(whenEmpty="keep"), a_view(provider="aws"))) == "done"
    done = decide(a_drain(), a_view())
    assert (phase_of(done), ready(done)) == ("done", ("True", "Done"))
    uncordoned = decide(after(a_drain(), done), a_view(cordoned=False))
    assert isinstance(uncordoned.status, DrainStatus)
    assert uncordoned.status.reason == "a was drained and is schedulable again"


def test_a_reservation_blocks_termination_and_is_reported() -> None:
    spec = ReservationSpec.model_validate({"pool": "local", "amounts": {"vcpuMilli": 1}})
    night = Reservation(Ref("reservation", "night", "default"), "r", 1, 1, spec, ReservationStatus(end=NOON + 60))
    waiting = decide(a_drain(), a_view(provider="aws", reservations=(night,)))
    assert phase_of(waiting) == "waiting"
    assert isinstance(waiting.status, DrainStatus)
    assert waiting.status.reservations[0].reason == (
        "holds capacity until 2026-03-02T12:01:00Z unless it fits on another node; "
        "run `rmctl delete reservation/night` to release it"
    )
    done = decide(a_drain(), a_view(reservations=(night,)))
    assert isinstance(done.status, DrainStatus)
    assert (done.status.phase, night.ref in done.enqueue) == ("done", True)
    assert done.status.reason.endswith("until you run `rmctl uncordon a`; still reserved by reservation/night")


@pytest.mark.parametrize(
    ("migration", "phase", "target"), [("m", "preparing", "b"), ("m", "aborted", "a"), ("", "preparing", "a")]
)
def test_a_job_whose_move_to_the_node_is_abandoned_is_no_longer_listed(
    migration: str, phase: MovePhase, target: str
) -> None:
    job, steps = a_job(node="c"), (MoveStep(name=phase, started_at=NOON),)
    move = Move(migration=migration, number=1, strategy="overlap", steps=steps, source_node="c", target_node=target)
    moving = replace(job, status=job.status.model_copy(update={"move": move}))
    holding = decide(a_drain(), a_view(here(moving)))
    assert job_states(holding) == [("b/primary/web", "migrating", "is not on a, but holds capacity there for a move")]
    released = decide(after(a_drain(), holding), a_view(ObservedJob(job.ref, job, on_node=False)))
    assert (job_states(released), phase_of(released)) == ([], "done")


@pytest.mark.req("FA20")
def test_an_incoming_job_is_migrated_again_once_it_has_arrived() -> None:
    job = a_job(node="c")
    arriving = here(job, a_move(job, "preparing", source_node="c", target_node="a"))
    assert job_states(decide(a_drain(), a_view(arriving))) == [
        ("b/primary/web", "stuck", "is arriving from c and will move again")
    ]
    assert len(requested_migrations(decide(a_drain(), a_view(here(a_job()))))) == 1


@pytest.mark.req("FA23", "FA24")
def test_moves_past_their_point_of_no_return_complete_after_the_deadline() -> None:
    job = a_job()
    begun = here(job, a_move(job, "stoppingSource", target_node="b"))
    partial = decide(a_drain(timeoutMs=1000), a_view(begun), 2.0)
    assert (phase_of(partial), job_states(partial)[0][1]) == ("partial", "migrating")
    assert partial.requeue_after is not None
    forced = a_drain(timeoutMs=1000, force=True, reason="now")
    assert job_states(decide(forced, a_view(begun), 2.0))[0][1] == "migrating"
    early = here(job, a_move(job, "preparing", target_node="b"))
    assert job_states(decide(forced, a_view(early), 2.0))[0][1] == "terminated"


def test_a_node_is_not_called_empty_while_a_moving_job_is_still_stopping() -> None:
    job = a_job()
    view = a_view(here(job, a_move(job, "stoppingSource", target_node="b")))
    status = decide(a_drain(timeoutMs=1000, force=True, reason="now"), view, 2.0).status
    assert (status.phase, status.conditions[0].message) == ("terminating", "is evicting the remaining jobs on a")


@pytest.mark.req("F265", "F383")
def test_each_job_state_change_emits_one_event() -> None:
    drain, view = a_drain(), a_view(here(a_job()), spare_vcpu=0)
    first = decide(drain, view)
    assert [(event.type, event.message) for event in first.events] == [
        ("DrainProgress", "drain is waiting: b/primary/web stuck")
    ]
    assert decide(after(drain, first), view, 2.0).events == ()


@pytest.mark.req("FA60")
@pytest.mark.parametrize("phase", ["migrating", "terminating"])
def test_a_drain_is_done_when_its_node_is_deleted_externally(phase: Any) -> None:
    drain = a_drain(DrainStatus(phase=phase, started=NOON, ends_at=NOON + 600, observed_generation=1))
    decision = decide(drain, DrainView(node=None))
    assert (phase_of(decision), ready(decision)) == ("done", ("True", "Done"))
    assert isinstance(decision.status, DrainStatus)
    assert decision.status.reason == "a was deleted"
    assert "NodeTerminated" not in [event.type for event in decision.events]


@pytest.mark.req("FA22")
def test_a_cancelled_drain_is_ready_and_creates_no_migrations() -> None:
    drain = a_drain(cancel={"reason": "ana uncordoned the node"})
    cancelled = decide(drain, a_view(here(a_job())))
    assert (ready(cancelled), cancelled.children, cancelled.requeue_after) == (("True", "Cancelled"), (), None)
    assert [event.message for event in cancelled.events] == ["drain was cancelled"]
    assert decide(after(drain, cancelled), a_view(here(a_job()))).events == ()


def with_status(job: Job, **fields: Any) -> Job:
    return replace(job, status=job.status.model_copy(update=fields))


def serving(job: Job) -> Job:
    return with_status(job, instance_id="i", conditions=(conditions.condition("Ready", True, "Running"),))


def obstacles(decision: Decision) -> list[str | None]:
    assert isinstance(decision.status, DrainStatus)
    return [job.obstacle for job in decision.status.jobs]


FORCED = {"force": True, "reason": "the disk fails"}
WEB, WEB_2 = serving(a_job()), a_job("web-2", node="b", member=2)
DUMP = serving(a_job("dump", runToCompletion=True, requirements={"onRuntimeFailure": "drop"}))


@pytest.mark.parametrize("peer", [WEB_2, replace(WEB_2, spec=WEB.spec.model_copy(update={"role": "backup"}))])
def test_the_last_ready_job_stays_unless_the_drain_is_forced_or_uses_overlap(peer: Job) -> None:
    view = a_view(replace(here(WEB), siblings=[peer]))
    blocked = decide(a_drain(), view)
    reason = (
        "is waiting: it is the last ready job, and b/primary/web-2 is not ready; use --force to proceed with downtime"
    )
    assert (requested_migrations(blocked), job_states(blocked), obstacles(blocked)) == (
        [],
        [("b/primary/web", "stuck", reason)],
        ["LastReady"],
    )
    assert len(requested_migrations(decide(a_drain(strategy="overlap"), view))) == 1
    (forced,) = requested_migrations(decide(a_drain(**FORCED), view))
    assert (forced["force"], forced["reason"]) == (True, "drain/a")


def test_a_moving_job_that_becomes_the_last_ready_one_is_stuck_until_it_gets_a_permit() -> None:
    def state(phase: MovePhase) -> str:
        seen = replace(here(WEB, a_move(WEB, phase, target_node="b")), siblings=[WEB_2])
        return job_states(decide(a_drain(), a_view(seen)))[0][1]

    assert [state("preparing"), state("stoppingSource")] == ["stuck", "migrating"]


def test_a_move_is_prepared_while_another_job_holds_the_permit() -> None:
    permit = Permit(cause="update", since=NOON, deadline=NOON + 600, instance="i")
    view = a_view(replace(here(WEB), siblings=[with_status(WEB_2, disruption=permit)]))
    assert len(requested_migrations(decide(a_drain(), view))) == 1


@pytest.mark.parametrize("spec", [{"runToCompletion": True}, {"schedule": {"cron": "0 3 * * *"}}])
@pytest.mark.parametrize("active", [True, False])
def test_a_run_is_left_to_finish_and_takes_no_capacity_elsewhere(spec: dict[str, Any], active: bool) -> None:
    dump = with_status(serving(a_job("dump", active=active, **spec)), schedule=Clock() if "schedule" in spec else None)
    view = a_view(here(dump), here(WEB), spare_vcpu=1)
    decision = decide(a_drain(), view)
    assert job_states(decision)[0] == ("b/primary/dump", "stuck", "has not completed yet; waiting up to 10m")
    assert [migration["job"] for migration in requested_migrations(decision)] == ["b/primary/web"]


def test_a_run_outlasts_a_drain_but_not_a_forced_one() -> None:
    view = a_view(here(DUMP))
    late = decide(a_drain(), view, 600.0)
    assert (phase_of(late), job_states(late)) == (
        "partial",
        [("b/primary/dump", "stuck", "has not completed yet")],
    )
    forced = decide(a_drain(**FORCED), view, 599.0)
    assert (requested_migrations(forced), job_states(forced)[0][2]) == (
        [],
        "has not completed yet; waiting up to 10m, then evicting it",
    )
    evicted = decide(a_drain(**FORCED), view, 600.0)
    reason = "was evicted; it will not restart because onRuntimeFailure is drop"
    assert (phase_of(evicted), job_states(evicted)) == ("terminating", [("b/primary/dump", "terminated", reason)])
    assert DUMP.ref in evicted.enqueue


@pytest.mark.parametrize(
    ("reason", "state", "text"),
    [
        ("Busy", "migrating", "is restarting elsewhere with its new spec: why"),
        ("NoFit", "stuck", "will leave when its update is applied, which is deferred: why"),
    ],
)
def test_a_job_with_a_new_spec_gets_no_migration(reason: Any, state: str, text: str) -> None:
    job = with_status(WEB, run_fingerprint="old", deferred=Deferral(cause="update", reason=reason, message="why"))
    decision = decide(a_drain(), a_view(here(job)))
    assert (requested_migrations(decision), job_states(decision)) == ([], [("b/primary/web", state, text)])


def test_a_volume_pins_its_job_and_all_co_located_jobs() -> None:
    db = a_job("db", image="db:1", container={"volumes": {"/var/db": "data"}}, coLocateWith=["web"])
    db, web = with_status(db, data_node="a"), a_job(coLocateWith=["db"])
    decision = decide(a_drain(), a_view(replace(here(db), siblings=[web]), replace(here(web), siblings=[db])))
    assert (requested_migrations(decision), [reason for _, _, reason in job_states(decision)]) == (
        [],
        [
            (
                "is pinned to a by its volume data; use --move-volumes to move it, or "
                "run `rmctl stop b/primary/db --now` to stop it and keep the data"
            ),
            "must share a node with b/primary/db, which cannot move now",
        ],
    )


def test_a_missing_secret_is_reported_and_force_is_not_suggested() -> None:
    view = a_view(replace(here(WEB), missing_secret=SecretKey(secret="s", key="k")))
    assert requested_migrations(decide(a_drain(), view)) == []
    status = decide(a_drain(), view, 600.0).status
    assert isinstance(status, DrainStatus)
    assert status.conditions[1].message == (
        "timed out with 0 of 1 job moved off a; remaining: b/primary/web (cannot restart: secret s has no key k; "
        "set it with `rmctl secret set s k`). Run `rmctl drain a` to retry, "
        "or `rmctl uncordon a` to make the node schedulable"
    )


@pytest.mark.req("F253", "F254")
def test_a_drain_defaults_to_a_ten_minute_timeout_without_force() -> None:
    status = decide(a_drain(), a_view(here(a_job()))).status
    assert isinstance(status, DrainStatus)
    assert (status.ends_at, status.timeout_ms, status.force) == (NOON + 600, 600_000, False)


@pytest.mark.req("F268", "FA21")
@pytest.mark.parametrize(
    ("phase", "seen", "then"),
    [
        ("migrating", DrainState(moving=True), "migrating"),
        ("migrating", DrainState(), "waiting"),
        ("waiting", DrainState(moving=True, timed_out=True), "partial"),
        ("waiting", DrainState(timed_out=True, forced=True), "terminating"),
        ("terminating", DrainState(timed_out=True, forced=True, keep_machine=True), "terminating"),
        ("terminating", DrainState(occupied=False, keep_machine=True), "done"),
        ("terminating", DrainState(occupied=False), "terminating"),
        ("terminating", DrainState(occupied=True), "migrating"),
        ("terminating", DrainState(occupied=False, termination_requested=True), "done"),
        ("terminating", DrainState(occupied=False, termination_requested=True, termination_rejected=True), "failed"),
        ("terminating", DrainState(occupied=False, overdue=True), "failed"),
        ("partial", DrainState(occupied=False), "partial"),
    ],
)
def test_phase_transitions(phase: Any, seen: DrainState, then: str) -> None:
    assert next_phase(phase, seen) == then
