"""Judges each updated entry by the responses that the edge has counted for its old and its new instances.

The versions are compared only over periods in which the route had the same instances, so that an outage or a bad client
weighs on both alike. Once no old instance is serving, the minute before the rollout stands in for it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rmctl.controllers.fleet.edge_responses import EdgeResponses, instance_tag
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.rollout.batches import Policy, RolloutMember, Version
from rmctl.controllers.workloads.rollout.inputs import is_restart
from rmctl.resources.kinds.bundle import Bundle, Rollout
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.rollout import TrafficBaseline, TrafficOutcome, TrafficVerdict
from rmctl.resources.model import updated
from rmctl.resources.records.responses import InstanceResponses, Tally
from rmctl.resources.status.traffic_verdict import describe_traffic
from rmctl.resources.values import changed


class Judgement(NamedTuple):
    members: list[RolloutMember]
    """In an entry that is clearly worse, one updated job has `server_errors`."""
    verdicts: dict[str, TrafficVerdict]
    baselines: dict[str, TrafficBaseline]


class _Comparison(NamedTuple):
    new: Tally
    old: Tally
    is_concurrent: bool

    @property
    def is_worse(self) -> bool:
        """Without an old instance that gets the same requests, a client could provoke the errors."""
        return (self.is_concurrent or self.new.is_mostly_errors) and self.new.is_clearly_worse_than(self.old)

    @property
    def is_sufficient(self) -> bool:
        """Whether this much traffic would expose a total failure of a version whose predecessor had no errors."""
        return self._replace(new=Tally(self.new.requests, self.new.requests), old=Tally(self.old.requests)).is_worse

    def verdict(self, outcome: TrafficOutcome, node: str = "") -> TrafficVerdict:
        (requests, errors), old = self.new, self.old
        return TrafficVerdict(
            outcome=outcome,
            requests=requests,
            errors=errors,
            old_requests=old.requests,
            old_errors=old.errors,
            node=node,
        )


@dataclass(frozen=True)
class _RoutedEntry:
    members: Sequence[RolloutMember]
    jobs: Mapping[str, Job]
    desired: Mapping[str, JobSpec]
    responses: Sequence[InstanceResponses]

    def is_updated(self, member: RolloutMember) -> bool:
        runs_version = self.jobs[member.name].status.run_fingerprint == run_fingerprint(self.desired[member.name])
        return runs_version and member.state != "outdated"

    def instances(self, where: Callable[[RolloutMember], bool]) -> set[str]:
        return {instance_tag(self.jobs[member.name]) for member in self.members if where(member)}

    def old_instances(self) -> set[str]:
        return self.instances(lambda member: not self.is_updated(member))

    def tally(self, instances: Collection[str], lineup: str | None = None) -> Tally:
        return Tally.of(row for row in self.responses if row.instance in instances and lineup in (None, row.lineup))


def judge_traffic(
    bundle: Bundle,
    before: Rollout,
    members: list[RolloutMember],
    desired: Mapping[str, JobSpec],
    *,
    version: Version,
    policy: Policy,
    view: BundleView,
    now: float,
) -> Judgement:
    is_same = before.target == version.target and bundle.status.observed_generation == bundle.generation
    if not before.is_active and all(member.state != "outdated" for member in members):
        return Judgement(members, before.traffic if is_same else {}, {})
    verdicts, baselines = {}, {}
    for name, entry in _routed_entries(before, members, desired, view).items():
        baseline, verdict = before.baselines.get(name), before.traffic.get(name, TrafficVerdict())
        if name not in before.groups or before.groups[name].version != version.groups.get(name):
            baseline, verdict = None if view.change.undo else _begin(entry, baseline), TrafficVerdict()
        elif verdict.outcome == "Worse" and before.halt is None:
            verdict = updated(verdict, outcome="Overruled")
        elif baseline is not None and verdict.outcome not in ("Worse", "Overruled") and before.counts_requests(now):
            baseline = _with_late_counts(baseline, entry)
            is_watched = _is_watched(bundle, before, entry, policy, view)
            verdict, baseline = _judge(entry, baseline, verdict, view, is_watched=is_watched)
        if baseline is not None:
            verdicts[name], baselines[name] = verdict, baseline
        if verdict.outcome == "Worse":
            members = _with_culprit(members, entry, verdict)
    return Judgement(members, verdicts, baselines)


def _routed_entries(
    before: Rollout, members: Sequence[RolloutMember], desired: Mapping[str, JobSpec], view: BundleView
) -> dict[str, _RoutedEntry]:
    jobs = {job.name: job for job in view.jobs}
    routes = [route for route in view.routes if route.spec.forwards_http]
    entries = {}
    for name in sorted({route.spec.job for route in routes} | before.baselines.keys()):
        own = [member for member in members if member.group == name and member.state != "missing"]
        responses = [row for route in routes if route.spec.job == name for row in view.responses.of(route)]
        entries[name] = _RoutedEntry(own, jobs, desired, responses)
    return entries


def _begin(entry: _RoutedEntry, earlier: TrafficBaseline | None) -> TrafficBaseline | None:
    """Return None if the entry is unchanged, or only restarts. A change during a rollout keeps its baseline."""
    instances = tuple(sorted(entry.old_instances()))
    if earlier is not None:
        return TrafficBaseline(instances=instances, requests=earlier.requests, errors=earlier.errors, is_final=True)
    outdated = (member.name for member in entry.members if member.state == "outdated")
    if all(is_restart(entry.jobs[name].spec, entry.desired[name]) for name in outdated):
        return None
    return _with_late_counts(TrafficBaseline(instances=instances), entry)


def _with_late_counts(baseline: TrafficBaseline, entry: _RoutedEntry) -> TrafficBaseline:
    """The counts lag, so the last requests from before the rollout arrive after it has begun."""
    new = entry.instances(entry.is_updated)
    new_lineups = {row.lineup for row in entry.responses if row.instance in new}
    old = Tally.of(
        row for row in entry.responses if row.instance in baseline.instances and row.lineup not in new_lineups
    )
    if baseline.is_final or (old.requests <= baseline.requests and old.errors <= baseline.errors):
        return baseline
    return updated(baseline, requests=old.requests, errors=old.errors)


def _is_watched(bundle: Bundle, before: Rollout, entry: _RoutedEntry, policy: Policy, view: BundleView) -> bool:
    """Judge only while the rollout has been waiting anyway: for `minReadySeconds`, or after its canaries."""
    update, awaited = bundle.spec.update, {job.name for job in before.awaited}
    is_settling = any(member.state == "ready" and member.name in awaited for member in entry.members)
    if update.halt_on_errors and policy.canary and not before.promoted:
        return is_settling or before.is_paused
    is_enabled = update.halt_on_errors
    if is_enabled is None:
        is_enabled = view.change.undone_on_failure(update.on_failure)
    return is_enabled and is_settling and policy.min_ready_seconds > 0


def _judge(
    entry: _RoutedEntry, baseline: TrafficBaseline, previous: TrafficVerdict, view: BundleView, *, is_watched: bool
) -> tuple[TrafficVerdict, TrafficBaseline]:
    old = entry.old_instances() | set(baseline.instances)
    new = entry.instances(entry.is_updated) - old
    overall = _Comparison(entry.tally(new), Tally(baseline.requests, baseline.errors), is_concurrent=False)
    lineups = sorted({row.lineup for row in entry.responses if row.instance in new})
    comparisons = [_Comparison(entry.tally(new, each), entry.tally(old, each), is_concurrent=True) for each in lineups]
    if any(each.old.is_clearly_worse_than(overall.old) for each in comparisons):
        baseline = updated(baseline, is_obsolete=True)
    if not is_watched:
        is_news = previous.outcome == "Unwatched" and overall.new.requests > 0
        return overall.verdict("Unwatched") if is_news else previous, baseline
    if any(tag in old for route in view.routes for tag in route.spec.instances.values()):
        overall = overall._replace(old=entry.tally(old))
    elif not baseline.is_obsolete:
        comparisons.append(overall)
    if worse := next((each for each in comparisons if each.is_worse), None):
        return worse.verdict("Worse"), baseline
    if gap := _find_gap(view.responses):
        return overall.verdict(*gap), baseline
    if baseline.is_obsolete:
        return overall.verdict("SharedErrors"), baseline
    if any(each.is_sufficient for each in comparisons):
        return overall.verdict("Passed"), baseline
    if previous.outcome == "Passed":
        return previous, baseline
    return overall.verdict("TooFewRequests" if new else "NotRestarted"), baseline


def _find_gap(responses: EdgeResponses) -> tuple[TrafficOutcome, str] | None:
    """Return why some responses are unknown, and on which node. The others can condemn a version, but not clear it."""
    for node, report in responses.reports.items():
        if report is None:
            return "SilentEdge", node
        if not report.counts_instances:
            return "OldAgent", node
    return None if responses.reports else ("SilentEdge", "")


def _with_culprit(members: list[RolloutMember], entry: _RoutedEntry, verdict: TrafficVerdict) -> list[RolloutMember]:
    def errors_of(member: RolloutMember) -> int:
        return entry.tally({instance_tag(entry.jobs[member.name])}).errors

    culprit = max(filter(entry.is_updated, entry.members), key=errors_of, default=None)
    message = describe_traffic(verdict.model_dump(by_alias=True)) or ""
    return [changed(member, server_errors=message) if member is culprit else member for member in members]
