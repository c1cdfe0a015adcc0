"""A bundle is enqueued for every job change that affects its status, and for few other changes."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.bundle.controller import BundleController
from rmctl.controllers.kinds.bundle.watches import affects_bundle
from rmctl.controllers.kinds.node_service import NodeServiceController
from rmctl.controllers.registry import WATCHES
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import (
    AddedImageVolumes,
    Blocker,
    Clock,
    Deferral,
    FailedReplacement,
    Flap,
    Job,
    JobStatus,
    LastExit,
    Launch,
    PendingStop,
    Permit,
    Refusal,
    Restarts,
    Retry,
    Run,
    TakenFrom,
    Verdict,
    Wait,
)
from rmctl.resources.kinds.job_fields.control import Cancellation, Control
from rmctl.resources.kinds.job_fields.gang import GangProgress
from rmctl.resources.kinds.job_fields.preemption import PreemptionStatus
from rmctl.resources.kinds.job_fields.probe_trial import ProbeTrial
from rmctl.resources.kinds.job_fields.protection import Protection
from rmctl.resources.kinds.job_fields.references import Place
from rmctl.resources.kinds.job_fields.startup import Startup
from rmctl.resources.kinds.job_fields.survivor import StartStamp, Survivor
from rmctl.resources.kinds.job_fields.tasks import TaskProgress
from rmctl.resources.kinds.job_fields.undeclared_data import UndeclaredData
from rmctl.resources.kinds.pool_queue import QueueStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry, a_job_spec
from tests.support.controllers_bundle import NOW, BundleStage
from tests.support.fake_environment import FakeClock

STARTING = condition("Ready", False, "Starting", "is starting on n")
CHANGED_VALUES: dict[str, Any] = {
    "phase": "dropped",
    "node": "other",
    "tier": "spot",
    "zone": "other",
    "address": "10.0.0.9",
    "instance_key": "backup",
    "instance_id": "i",
    "run_generation": 7,
    "restored_generation": 7,
    "survivor": Survivor(instance="i", stamp=StartStamp(version="other")),
    "run_fingerprint": "other",
    "pending_fingerprint": "other",
    "attempt": 7,
    "issued": 7,
    "pid": 7,
    "cpus": "7",
    "gpu_problem": "7",
    "unpinned_reason": "7",
    "started_at": 7.0,
    "startup": Startup(instance_id="u.1.1", since=1.0, state="overdue"),
    "ready_at": 7.0,
    "ports": ("7",),
    "listeners": {"127.0.0.1:7": 7.0},
    "local_edge_ports": ("21000/tcp",),
    "peers": {"db": "10.0.0.9:7"},
    "ready_lists": {"web": (Place(job="ch/primary/web", address="10.0.0.9", port=7),)},
    "proxied": {"app.example.com": "7"},
    "proxy_targets": {"app.example.com": {"10.0.0.9:7/tcp": "7"}},
    "active_instance": "i",
    "pending_stops": (PendingStop(instance="i", since=7.0),),
    "hold_until": NOW + 7,
    "hold_since": NOW,
    "hold_instance": "held",
    "gpu_index": 7,
    "devices": ("gpu-7",),
    "reservation": TakenFrom(name="r", uid="r"),
    "restarts": Restarts(last_hour=3, ceiling=3),
    "next_start_at": 7.0,
    "last_exit": LastExit(at=7.0),
    "migration": "m",
    "move": None,
    "moves_made": 7,
    "waiting_since": 7.0,
    "queue": QueueStatus(limit="gpu"),
    "gang": GangProgress(size=2, queued_at=7.0),
    "dependencies_met": True,
    "dependencies_seen": ("db",),
    "tasks": TaskProgress(total=7, running=7),
    "plans": 7,
    "decision": "7",
    "consecutive_failures": 7,
    "consecutive_internal_errors": 7,
    "owes_restart": True,
    "ever_ran": True,
    "excluded_node": "n",
    "excluded_cause": "failed",
    "excluded_reason": "failed",
    "refusals": (Refusal(node="n", reason="no program", at=NOW),),
    "crashed_on_spare": "n",
    "machines_at": (7.0,),
    "launches": (Launch(node="n"),),
    "planned_at": 7.0,
    "kept": True,
    "kept_generation": 7,
    "flap": Flap(since=7.0, version="other"),
    "disruption": Permit(cause="update", since=7.0, deadline=77.0, instance="i"),
    "deferred": Deferral(cause="update", reason="Busy", message="waiting"),
    "failed_replacement": FailedReplacement(fingerprint="other", reason="exit 1"),
    "restarted_at": 7.0,
    "files_generation": 7,
    "next_node": "n",
    "awaited_node": "n",
    "waited_in_reservation": 7.0,
    "closed_by": "Maintenance",
    "data_node": "n",
    "volumes": ("b.primary.data",),
    "needs_durable_node": True,
    "resuming": True,
    "shares_replica": True,
    "image_digest": "sha256:7",
    "image_volumes": ("/7",),
    "keeps_image_volumes": True,
    "undeclared_data": UndeclaredData(node="n", paths=("/7",)),
    "added_image_volumes": AddedImageVolumes(generation=7, paths=("/7",)),
    "history_generation": 7,
    "verdict": Verdict(reason="Dropped", message="exit 1"),
    "retry": Retry(at=7.0),
    "proven_version": "other",
    "proof_started_at": 7.0,
    "probe_trial": ProbeTrial(probes="other", version="other", generation=7, state="failed"),
    "fallback_directories": {"n": "/7"},
    "placed_with": {"exclusive": "other"},
    "wait": Wait(reason="Pool", on=("pool/local",)),
    "blocker": Blocker(reason="NoFit", message="is full"),
    "terminal": "Dropped: exit 1",
    "schedule": Clock(runs=(Run(time=7.0, outcome="failed"),)),
    "preemption": PreemptionStatus(queued_at=7.0, preempted_for="other"),
    "protection": Protection(until=NOW + 7, by="bundle/ch"),
    "cancellation": Cancellation(at=7.0, by="ana"),
    "ends_at": 7.0,
    "ended": True,
    "requests": (Control(action="requeue", attempt=1),),
    "requeuing": True,
    "time_limit_seconds": 7.0,
    "time_limit_pending": "waiting",
    "extra": {"a": "b"},
    "observed_generation": 7,
    "conditions": (condition("Ready", False, "NoFit", "waits"), condition("Moving", True, "Placing", "moves")),
}


def test_every_job_status_field_is_covered() -> None:
    assert CHANGED_VALUES.keys() == JobStatus.model_fields.keys()


@pytest.mark.parametrize("policy", [{}, {"resiliencePolicy": {}}])
@pytest.mark.parametrize("phase", ["pending", "running"])
@pytest.mark.parametrize("field", sorted(CHANGED_VALUES))
@pytest.mark.slow
def test_a_change_that_does_not_enqueue_a_bundle_does_not_affect_its_decision(
    field: str, phase: str, policy: Any
) -> None:
    stage = BundleStage.of(**policy).up()
    stage.job("ch.primary.web", phase=phase).run()
    job = stage.jobs["ch.primary.web"]
    changed = replace(job, status=job.status.model_copy(update={field: CHANGED_VALUES[field]}))
    if not affects_bundle(stage.bundle, job, changed):
        before = stage.decide()
        stage.jobs[job.name] = changed
        assert stage.decide() == before


def first_start(stage: BundleStage) -> tuple[Bundle, Job, Job]:
    stage.run()
    job = stage.jobs["ch.primary.web"]
    status = JobStatus(
        phase="starting", node="n", zone="z", observed_generation=1, history_generation=1, conditions=(STARTING,)
    )
    return stage.bundle, job, replace(job, status=status)


def test_a_first_start_changes_nothing_in_a_bundle_without_a_policy() -> None:
    stage = BundleStage.of()
    bundle, job, started = first_start(stage)
    assert not affects_bundle(bundle, job, started)
    stage.jobs[job.name] = started
    stage.run()
    assert stage.bundle.status == bundle.status


def test_a_first_start_enqueues_a_bundle_with_a_policy_or_waiting_jobs() -> None:
    assert affects_bundle(*first_start(BundleStage.of(resiliencePolicy={})))
    bundle, job, started = first_start(BundleStage.of())
    waiting = bundle.status.model_copy(update={"jobs": bundle.status.jobs.model_copy(update={"waiting": 1})})
    assert affects_bundle(replace(bundle, status=waiting), job, started)


def test_the_first_start_of_a_cron_job_enqueues_its_bundle() -> None:
    stage = BundleStage.of(a_job_entry("web", schedule={"cron": "0 3 * * *"}))
    assert affects_bundle(*first_start(stage))


def test_a_job_exit_enqueues_its_bundle() -> None:
    stage = BundleStage.of().up()
    job = stage.jobs["ch.primary.web"]
    failed = job.status.model_copy(update={"phase": "backoff"})
    assert affects_bundle(stage.bundle, job, replace(job, status=failed))


@pytest.mark.parametrize(
    ("controller", "ref", "spec"),
    [
        (BundleController(), Ref("bundle", "ch", "default"), a_bundle()),
        (NodeServiceController(), Ref("node-service", "ch"), {"job": {"command": ["true"]}}),
    ],
    ids=["bundle", "node-service"],
)
def test_an_owner_cannot_read_a_field_that_does_not_enqueue_it(controller: Any, ref: Ref, spec: Any) -> None:
    with closing(Store.in_memory(FakeClock(), WATCHES)) as store:
        owner = store.write(lambda tx: resources.create(tx, ref, spec))
        store.write(
            lambda tx: resources.create(tx, Ref("job", "ch.primary.web", "default"), a_job_spec(), owner=owner.uid)
        )
        with store.read() as tx:
            jobs = controller.observe(owner, FleetReader(tx, Fleet(store), 0.0)).jobs
    (job,) = jobs.values() if isinstance(jobs, dict) else jobs
    assert job.status.phase == "pending"
    with pytest.raises(AttributeError, match="pid"):
        _ = job.status.pid
