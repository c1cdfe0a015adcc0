"""Tries changed probes on a running instance, without affecting its health."""

from __future__ import annotations

from dataclasses import replace

import anyio

from rmctl.agent.errors import NOT_RUNNING, JobRejected
from rmctl.agent.jobs.environment import probe_references
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.probes import Inconclusive, ProbeResult
from rmctl.agent.start_request import Applied, CommandDeferred, CommandRejected, Outcome, ProbeRequest, probe_from_wire
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.effect import PROBE_FAILED, PROBE_INCONCLUSIVE

TRIAL_SECONDS = 18.0
"""The server waits 20 seconds for a response."""
REPEAT_WITHIN_SECONDS = 5.0
"""No further check of a failing probe begins after this time, which leaves the rest for the old probe."""
CHECK_INTERVAL_SECONDS = 1.0
RETRY_SECONDS = 60.0
UNREADY_RETRY_SECONDS = 15.0


async def try_probes(instance: JobInstance | None, message: wire.TryProbes) -> Outcome:
    if instance is None or instance.facts.state not in ("running", "ready"):
        return CommandRejected(NOT_RUNNING, "this instance is not running on this node")
    old, outcomes = instance.request, []
    try:
        with anyio.fail_after(TRIAL_SECONDS):
            if instance.facts.state == "running":
                return await _try_on_unready(instance, message)
            if message.HasField("readiness"):
                outcomes.append(await _try(instance, "readiness", message.readiness, old.readiness or old.liveness))
            if message.HasField("liveness"):
                outcomes.append(await _try(instance, "liveness", message.liveness, old.liveness or old.readiness))
    except JobRejected as rejection:
        return CommandRejected(rejection.code, rejection.detail)
    except TimeoutError:
        outcomes.append(_inconclusive(f"the probes took longer than {TRIAL_SECONDS:g} seconds"))
    problems = [outcome for outcome in outcomes if outcome is not None]
    return max(problems, key=lambda problem: problem.code == PROBE_FAILED) if problems else Applied()


async def _try_on_unready(instance: JobInstance, message: wire.TryProbes) -> Outcome:
    """Succeed only if the old probe is all that keeps the instance from becoming ready. The server then restarts it."""
    old = instance.request.readiness
    if old is None or not message.HasField("readiness"):
        reason = "the job is not ready"
    elif await _check_repeatedly(instance, probe_from_wire(message.readiness)) is not None:
        reason = "neither the old probe nor the new one has passed"
    elif isinstance(await instance.check(old, instance.target), str):
        return Applied()
    else:
        reason = "the job may still become ready with its old probe"
    return CommandDeferred(reason, UNREADY_RETRY_SECONDS, PROBE_INCONCLUSIVE)


async def _try(instance: JobInstance, name: str, new: wire.Probe, old: ProbeRequest | None) -> CommandDeferred | None:
    """Return None if the new probe passes. Raises InvalidSpec."""
    problem = await _check_repeatedly(instance, probe_from_wire(new))
    if problem is None:
        return None
    if isinstance(problem, Inconclusive):
        return _inconclusive(problem.reason)
    old_problem = None if old is None else await instance.check(old, instance.target)
    if old_problem is not None or instance.facts.state != "ready":
        return _inconclusive("the old probe is failing too")
    return CommandDeferred(f"the new {name} probe fails: {problem}", RETRY_SECONDS, PROBE_FAILED)


async def _check_repeatedly(instance: JobInstance, probe: ProbeRequest) -> ProbeResult:
    references = probe_references(probe, instance.request, instance.target.variables, instance.target.address)
    target = replace(instance.target, references=references, quotes_body=False)  # the result is shown in tables
    deadline = anyio.current_time() + REPEAT_WITHIN_SECONDS
    problem = await instance.check(probe, target)
    for _ in range(probe.failures - 1):
        if not isinstance(problem, str) or anyio.current_time() >= deadline:
            break
        await anyio.sleep(min(probe.period_seconds, CHECK_INTERVAL_SECONDS))
        problem = await instance.check(probe, target)
    return problem


def _inconclusive(reason: str) -> CommandDeferred:
    return CommandDeferred(reason, RETRY_SECONDS, PROBE_INCONCLUSIVE)
