"""Walks every declared reason through the bundle's status, `--wait`, alerts and `squeue`."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from rmctl.cli.client.kinds import BUNDLE
from rmctl.cli.client.targets import Target
from rmctl.cli.client.waiting import READY, WaitTracker
from rmctl.cli.client.watching import WatchChange
from rmctl.cli.errors import Stalled
from rmctl.cli.slurm.jobs import list_jobs
from rmctl.cli.views.summary import summary_from_condition
from rmctl.resources.conditions import condition
from rmctl.resources.model import updated
from rmctl.resources.reasons import DECLARATIONS, CommonReason, JobReason, rows_of
from rmctl.resources.status.health import CHANGE_GRACE_SECONDS, ResourceHealth, health_of
from rmctl.resources.wire import to_wire
from tests.support.alert_stage import AlertStage
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import BundleStage
from tests.support.indexed import problems_of

JOB, MESSAGE = "ch.primary.web", "has its own explanation"
UNREADY = [
    (name, meaning.nature)
    for declaration in (JobReason, CommonReason)
    for names, meaning in rows_of(declaration)
    for name in names
    if meaning.nature not in ("healthy", "ended")
]

# A new reason gets the behavior of its nature. These are the exceptions, which released versions already had.
RENAMED = {"NotReady": "JobNotReady", "Broken": "Recovering", "Dropped": "JobDropped"}
RENAMED |= dict.fromkeys(("EffectDeferred", "EffectUnknown", "ReconcileFailed"), "JobNotReady")
RENAMED |= {"WaitingForVolume": "WaitingForVolume", "WaitingForGang": "Starting"}
OF_A_ROLLOUT = {"Protected", "RunningToCompletion", "LastReady", "UpdateBlocked", "NoSecret", "WaitingForNode"}
OF_A_ROLLOUT |= {"ReplacementFailed", "DependencyFailed"}
"""The job keeps its old instance, and the rollout reports why."""
NEVER_ALERTED = {"Queued", "Protected"}
IN_SLURM = {"WaitingForJob": "Dependency", "NoFit": "Resources", "Queued": "Resources", "Scheduled": "BeginTime"}


def bundle_whose_job_is(reason, *, stalled):
    stage = BundleStage.of(a_job_entry()).up().job(JOB, "pending", (False, reason), message=MESSAGE)
    job = stage.jobs[JOB]
    stall = [updated(condition("Stalled", True, reason, MESSAGE), observed_generation=job.generation)] * stalled
    stage.jobs[JOB] = replace(job, status=updated(job.status, conditions=(*job.status.conditions, *stall)))
    stage.run()
    current = tuple(
        updated(each, observed_generation=stage.bundle.generation) for each in stage.bundle.status.conditions
    )
    return replace(stage.bundle, status=updated(stage.bundle.status, conditions=current)), stage.jobs[JOB]


def wait_for(bundle, job):
    """Return whether the wait ends early, and whether its error has the job's explanation."""
    wait = WaitTracker([Target(BUNDLE, bundle.name)], READY, "default")
    try:
        for resource in (job, bundle):
            wait.observe(WatchChange("LISTED", resource.ref.kind, summary_from_condition(to_wire(resource))))
    except Stalled as stalled:
        return True, MESSAGE in stalled.message
    return False, MESSAGE in wait.timeout_error(600).message


def is_alerted(job, reason):
    alert = AlertStage(after={reason: 60})
    alert.run()  # the greeting of a new alert
    alert.problems += [problem._replace(since=alert.now) for problem in problems_of(job)]
    return bool(alert.run() + alert.after(60).run())


def in_squeue(reason):
    row = {"project": "p", "name": JOB, "rank": 0, "gangSize": None, "tasks": None, "attempt": 1, "verdict": ""}
    response = {"items": [{**row, "phase": "pending", "reason": reason}], "now": 0}
    (job,) = list_jobs(SimpleNamespace(client=SimpleNamespace(get=lambda *_: response)), {})
    return job.state, job.reason


@pytest.mark.parametrize(("reason", "nature"), UNREADY)
def test_a_reason_of_a_job_reaches_the_bundle_wait_alerts_and_squeue(reason, nature):
    bundle, job = bundle_whose_job_is(reason, stalled=nature == "needsOperator")
    in_bundle = RENAMED.get(reason, "Starting" if nature == "changing" or reason in OF_A_ROLLOUT else reason)
    is_passed_on = in_bundle != "Starting"
    is_explained = (is_passed_on and reason != "Broken") or reason in ("Provisioning", "WaitingForEdge")
    assert {
        "bundle": (health_of(bundle).reason, health_of(bundle).nature),
        "wait": wait_for(bundle, job),
        "alert": is_alerted(job, reason),
        "squeue": in_squeue(reason),
    } == {
        "bundle": (in_bundle, nature if is_passed_on else "changing"),
        "wait": (is_passed_on and nature == "needsOperator", is_explained),
        "alert": reason not in NEVER_ALERTED,
        "squeue": ("PENDING", IN_SLURM.get(reason, reason)),
    }


def test_the_nature_of_every_reason_of_every_kind_decides_when_it_is_a_problem():
    when = {"healthy": "never", "waiting": "never", "ended": "never", "changing": "later"}
    wrong = []
    for kind, declaration in DECLARATIONS.items():
        for names, meaning in (*rows_of(declaration), *rows_of(CommonReason)):
            for name in names:
                health = ResourceHealth(kind, "True" if meaning.nature == "healthy" else "False", name)
                is_problem = [health.needs_attention(seconds) for seconds in (0, CHANGE_GRACE_SECONDS)]
                actual = "now" if is_problem[0] else "later" if is_problem[1] else "never"
                if (health.nature, actual) != (meaning.nature, when.get(meaning.nature, "now")):
                    wrong.append((kind, name, health.nature, actual))
    assert wrong == []


def test_a_custom_kind_keeps_its_own_reasons():
    natures = [
        ResourceHealth("lease", "False", reason).nature for reason in ("Queued", "Completed", "Starting", "Mine")
    ]
    assert (natures, ResourceHealth("lease", "True", "Lost").nature) == (
        ["blocked", "blocked", "changing", "blocked"],
        "healthy",
    )
