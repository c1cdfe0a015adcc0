"""When a changed job goes on to its new run: once the node that is going to run it has the new image.

Until then the old run goes on, so that a slow registry or a wrong tag interrupts nothing. Its start order holds all
that it needs.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from rmctl.controllers.expansion import run_fingerprint
from rmctl.controllers.kinds.job import instances, messages
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.effects import PULL, pull, pull_keys
from rmctl.controllers.kinds.job.instances import Running
from rmctl.controllers.kinds.job.recovery import updated
from rmctl.controllers.kinds.job.stopping import States
from rmctl.controllers.kinds.job.view import placement_request
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.placement import Placed, place
from rmctl.placement.explain.trace import FIRST_RANKED, summary
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.job import Job, JobStatus, Refusal
from rmctl.resources.records.effect import CANCELLED, EffectRecord
from rmctl.resources.records.images import short_reference
from rmctl.store.resource_rows import changed

REFUSED = "PULL_REFUSED"
"""The code of a pull that fails until somebody acts."""
STUCK = ("NoImage", "FilesRefused")
"""Reasons for which a person has to act."""
RETRY_SECONDS = 30.0
"""How often a place for the new run is looked for."""


@dataclass(frozen=True)
class Switch:
    """Go on to the new run. `node` has its image; None leaves the choice to the next plan."""

    node: str | None = None


@dataclass(frozen=True)
class Keep:
    """Keep the old run. `reason` is that of the condition Ready; `pull` a node that is to get the image now.

    `part` is what the run has not got yet: the new spec, or only the new files.
    """

    reason: str
    message: str
    pull: str | None = None
    part: Literal["spec", "files"] = "spec"


def decide(builder: DecisionBuilder, states: States, facts: Facts) -> Switch | Keep:
    """For a job whose spec needs another run."""
    spec = builder.job.spec
    old = states.get(instances.wanted(builder.job.uid, builder.status))
    by_clock = spec.schedule is not None or builder.status.schedule is not None  # its runs are short, and end by itself
    if spec.image is None or by_clock or not isinstance(old, Running) or not _goes_on(builder, old):
        return Switch()
    image = short_reference(spec.image)
    pulls = [one for one in builder.view.effects.values() if _counts(builder, one)]
    arrived = next((one.target for one in pulls if one.state == "applied"), None)
    if arrived is not None:
        return Switch(arrived)
    under_way = next((one for one in pulls if not one.final and one.code != REFUSED), None)
    if under_way is not None:
        return Keep("Starting", under_way.error or f"pulling {image}")
    refusals = [
        Refusal(node=one.target, reason=one.error or f"{image}: no reason given", at=builder.now, image=True)
        for one in pulls
        if one.code != CANCELLED
    ]
    return _choose(builder, facts, old.row.node, image, refusals)


def _counts(builder: DecisionBuilder, pull: EffectRecord) -> bool:
    """Whether it is a pull for the present spec, on a node that still takes jobs."""
    node = builder.view.fleet.node(pull.target) if pull.key.startswith(pull_keys(builder.job)) else None
    return node is not None and not node.no_schedule


def _goes_on(builder: DecisionBuilder, old: Running) -> bool:
    """Whether the old instance serves, and the new run is wanted now. A move under way ends with the old run."""
    spec, view = builder.job.spec, builder.view
    if old.row.state not in ("running", "ready") or view.node(old.row.node).silent or view.pool is None:
        return False
    if not spec.active or spec.placing_stopped or view.migrations or builder.status.move is not None:
        return False
    return spec.start_date_time is None or spec.start_date_time <= builder.now


def _choose(builder: DecisionBuilder, facts: Facts, home: str, image: str, refusals: list[Refusal]) -> Switch | Keep:
    """Name the node for the new run: that of the old one if it can take both in turn, else any other."""
    job, view = builder.job, builder.view
    assert view.pool is not None
    policy = view.policy(view.pool)
    lacking = {refusal.node: f"{messages.REFUSED}{refusal.reason}" for refusal in refusals}
    status = updated(builder.status, refusals=(), excluded_node=None, excluded_reason=None)
    with view.fleet.without([claim.id for claim in view.allocations]) as fleet:
        request = placement_request(job, status, view, fleet, {**facts.excluded, **lacking}, now=builder.now)
        at_home = replace(request, pin=request.pin or home)
        result = place(at_home, fleet, policy, seed=facts.seed, first=FIRST_RANKED)
        if not result.placed:
            result = place(request, fleet, policy, seed=facts.seed, first=FIRST_RANKED)
        node = fleet.node(result.answer.node) if isinstance(result.answer, Placed) else None
    if node is None and result.placed:
        return Switch()  # its node has to be started first
    if node is None and refusals:
        return Keep("NoImage", messages.missing_program(job, refusals))
    if node is None:
        return Keep(
            "NoFit", f"there is no place for the new one: {summary(result, policy.ranking).to_dict()['sentence']}"
        )
    asks_registry = job.spec.container is not None and job.spec.container.pull == "always"
    if image in node.images and not asks_registry:
        return Switch(node.name)
    return Keep("Starting", f"pulling {image}", node.name)


def advance(builder: DecisionBuilder, states: States, facts: Facts) -> tuple[DecisionBuilder, Keep | None]:
    """Renew the status of a job whose spec has changed, now or once the image of its new run has arrived."""
    job, status = builder.job, builder.status
    fingerprint = run_fingerprint(job.spec)
    same_run = changed(builder, status=_with_new_history(job, status))
    if fingerprint == status.run_fingerprint:
        return same_run, None
    answer = decide(builder, states, facts)
    if isinstance(answer, Keep):
        orders = () if answer.pull is None else (pull(job, answer.pull),)
        new = tuple(one for one in orders if one.key not in builder.view.effects)
        return same_run.adding(effects=new), answer
    keeps_data = job.spec.container is not None and job.spec.container.keeps_data
    data_node = status.data_node if keeps_data and status.data_node in builder.view.nodes else None
    new_run = updated(_new_run(job, status, fingerprint), next_node=answer.node, data_node=data_node)
    return changed(builder, status=new_run), None


def cancel_pulls(builder: DecisionBuilder, keep: Keep | None) -> DecisionBuilder:
    """Withdraw the pulls for which no run waits."""
    wanted = "" if keep is None else pull_keys(builder.job)
    pulls = [one for one in builder.view.effects.values() if one.kind == PULL and not (one.final or one.cancelled)]
    left = tuple(one.key for one in pulls if not wanted or not one.key.startswith(wanted))
    return changed(builder, cancel=builder.cancel + left)


def _new_run(job: Job, status: JobStatus, fingerprint: str) -> JobStatus:
    """Another run begins at attempt 1."""
    return updated(
        _reset(job, status),
        run_generation=job.generation,
        run_fingerprint=fingerprint,
        attempt=1,
        issued=0,
        phase="pending",
        next_start_at=None,
        excluded_node=None,
        excluded_reason=None,
        image_digest=None,
    )


def _with_new_history(job: Job, status: JobStatus) -> JobStatus:
    """A changed bundle resets failures."""
    return _reset(job, status) if job.spec.history_generation > status.history_generation else status


def _reset(job: Job, status: JobStatus) -> JobStatus:
    return updated(
        status,
        history_generation=job.spec.history_generation,
        restarts=status.restarts.model_copy(update={"at": (), "last_hour": 0}),
        consecutive_failures=0,
        refusals=(),
        terminal=None,
        owes_restart=False,
        phase="pending" if status.terminal else status.phase,
    )


def report(decision: Decision, keep: Keep | None) -> Decision:
    """A job that keeps its old run is not ready, although it serves."""
    status = decision.status
    assert isinstance(status, JobStatus)
    if keep is None:
        return replace(decision, status=updated(status, kept=False)) if status.kept else decision
    serves = any((one.type, one.status) == ("Ready", "True") for one in status.conditions)
    found = tuple(_as_kept(one, keep) for one in status.conditions)
    if keep.reason in STUCK:
        found = (*found, condition("Stalled", True, keep.reason, keep.message))
    after = min(decision.requeue_after or RETRY_SECONDS, RETRY_SECONDS)
    return replace(decision, status=updated(status, conditions=found, kept=serves), requeue_after=after)


def _as_kept(ready: Condition, keep: Keep) -> Condition:
    if (ready.type, ready.status) != ("Ready", "True"):
        return ready
    return condition("Ready", False, keep.reason, f"{ready.message} with its old {keep.part}: {keep.message}")
