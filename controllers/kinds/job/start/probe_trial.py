"""Has the agent try a changed probe on the running instance, which keeps the probes that it was started with.

The agent repeats a trial until it passes, so a failure during a warm-up or an outage does not last.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import effects
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running, start_of
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.controllers.workloads.rollout.proof import job_version, probes_of, program_version
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.job_fields.probe_trial import ProbeTrial, TrialState
from rmctl.resources.model import updated
from rmctl.resources.records.effect import PROBE_FAILED, Effect, EffectRecord
from rmctl.resources.records.effect_kinds import TRY_PROBES
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed

RESULT_TIMEOUT_SECONDS = 30.0


def restart_if_stuck(builder: DecisionBuilder) -> DecisionBuilder:
    """Restart an instance that has never been ready, once its readiness probe is removed or a new one has passed.

    Without that evidence, the instance may just be slow to start.
    """
    job = builder.job
    if job.generation == builder.status.run_generation or not _awaits_old_probe(builder):
        return builder
    trial = _resume(builder)
    if trial.state == "skipped" or builder.active_move is not None or not job.spec.active:
        return builder
    if job.spec.readiness is not None:
        record = builder.view.effects.get(_build_effect(builder, trial, _find_untried(builder)).key)
        if record is None or record.state != "applied":
            return builder
    event = Event("JobUpdated", "is restarting because it never became ready with its old readiness probe")
    return gate.end_instance(builder, Request("update"), event=event, **gate.in_place(builder)).builder


def try_new_probes(builder: DecisionBuilder) -> DecisionBuilder:
    spec = builder.job.spec
    before = builder.status.probe_trial
    if before is None and spec.readiness is None and spec.liveness is None:
        return builder
    untried = _find_untried(builder)
    if before is None and not untried:
        return builder
    trial = _resume(builder)
    key = None
    if not untried:  # a failure stands until an instance has become ready with the new probes
        is_disproved = builder.wanted_life == "serving" and not builder.outdated
        builder = builder.with_status(probe_trial=trial if trial.state == "failed" and not is_disproved else None)
    elif trial.state == "skipped":
        builder = builder.with_status(probe_trial=trial)
    else:
        builder, key = _try(builder, trial, untried)
    if untried and _awaits_old_probe(builder):
        builder = _with_restart_advice(builder)
    records = (record for record in builder.view.effects.values() if record.kind == TRY_PROBES)
    return builder.adding(cancel=[r.key for r in records if r.key != key and not (r.final or r.cancelled)])


def _awaits_old_probe(builder: DecisionBuilder) -> bool:
    """Return True if the process has yet to pass a readiness probe that the spec no longer has."""
    state = builder.wanted_state
    if not isinstance(state, Running) or state.row.state != "running" or builder.wanted_life != "starting":
        return False
    if not _read_started_spec(builder).get("readiness"):
        return False
    return builder.job.spec.readiness is None or "readiness" in _find_untried(builder)


def _with_restart_advice(builder: DecisionBuilder) -> DecisionBuilder:
    advice = f"; it keeps its old readiness probe until it restarts: run {quoted('restart', builder.job.ref)}"
    amended = (
        updated(each, message=each.message + advice) if each.type == "Ready" else each
        for each in builder.status.conditions
    )
    return builder.with_status(conditions=tuple(amended))


def _read_started_spec(builder: DecisionBuilder) -> Document:
    """Return the desired instance's spec. It is empty if it cannot differ, or the instance is about to be replaced."""
    job = builder.job
    if job.generation == builder.status.run_generation or job.deleting or job.spec.proxy or not is_service(job.spec):
        return {}
    start = None if builder.wanted_allocation is None else start_of(builder.view, builder.wanted)
    if start is None or builder.outdated:
        return {}
    return dict(start.request["spec"])


def _find_untried(builder: DecisionBuilder) -> Document:
    """Return the spec's probes that the desired instance lacks."""
    if not (started := _read_started_spec(builder)):
        return {}
    probes = effects.with_addresses(probes_of(builder.job.spec), builder.job.spec)
    return {name: probe for name, probe in probes.items() if probe != started.get(name)}


def _resume(builder: DecisionBuilder) -> ProbeTrial:
    """Return the stored trial, or a new one if the spec has changed since."""
    job = builder.job
    before = builder.status.probe_trial
    probes = fingerprint(probes_of(job.spec))[:12]
    version = program_version(job.spec)[:12]
    if before is not None and before.probes == probes and (before.version == version or before.state == "skipped"):
        return before
    trial = ProbeTrial(probes=probes, version=version, state="unknown", generation=job.generation)
    if before is None and _predates_upgrade(builder):
        return updated(trial, state="skipped", message="it was changed before the server was upgraded")
    return trial


def _predates_upgrade(builder: DecisionBuilder) -> bool:
    """Return True if an older server started the instance, and no recorded change has deployed the job's version."""
    version = job_version(builder.job.spec)
    records = builder.view.owner_versions
    is_recorded = any(record.deployed_by and version in record.job_versions for record in records)
    return builder.status.placed_with is None and not is_recorded


def _try(builder: DecisionBuilder, trial: ProbeTrial, probes: Document) -> tuple[DecisionBuilder, str]:
    """Send the trial or read its result. Also return the key of its effect."""
    effect = _build_effect(builder, trial, probes)
    record = builder.view.effects.get(effect.key)
    state: TrialState
    if record is not None:
        state, message = _read_result(record, builder.now)
    elif (obstacle := _find_obstacle(builder)) is not None:
        state = "unknown"
        message = obstacle
    else:
        state = "trying"
        message = ""
        builder = builder.adding(effects=(effect,))
    if state == "trying":
        builder = builder.requeue_at((builder.now if record is None else record.created_at) + RESULT_TIMEOUT_SECONDS)
    if trial.state == "failed" and state != "passed":  # a node that does not respond disproves nothing
        return builder, effect.key
    if state == "failed":
        builder = builder.adding(events=(Event("JobUpdated", message, "Warning"),))
    return builder.with_status(probe_trial=updated(trial, state=state, message=message)), effect.key


def _build_effect(builder: DecisionBuilder, trial: ProbeTrial, probes: Document) -> Effect:
    """An instance that becomes ready gets another trial, since only then can a probe be found to fail."""
    effect = effects.try_probes(builder.job, builder.wanted, builder.status.node or "", probes, trial.generation)
    state = builder.wanted_state
    is_unready = isinstance(state, Running) and state.row.state == "running"
    return changed(effect, key=f"{effect.key}/unready") if is_unready else effect


def _read_result(record: EffectRecord, now: float) -> tuple[TrialState, str]:
    if record.state == "applied":
        return "passed", ""
    if record.code == PROBE_FAILED:
        return "failed", record.error or ""
    if record.code or record.final or now >= record.created_at + RESULT_TIMEOUT_SECONDS:
        return "unknown", record.error or f"{record.target} has not responded"
    return "trying", ""


def _find_obstacle(builder: DecisionBuilder) -> str | None:
    deferred = builder.status.deferred
    if builder.wanted_life != "serving" and not _awaits_old_probe(builder):
        return "the job is not ready"
    if deferred is not None and deferred.cause == "reload":
        return "the job has not reloaded its files yet"
    return None
