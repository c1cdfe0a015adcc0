"""Judges each updated entry by the responses that the edge has counted for its old and its new instances.

The versions are compared only over periods in which the route had the same instances, so that an outage or a bad client
weighs on both alike. Once no old instance is serving, the minute before the rollout stands in for it.

Long polls and one client's repeated request look like failures, but come on top of the usual traffic. They therefore
count only if the new version also gives fewer prompt answers than the routes used to get.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rmctl.controllers.fleet.edge_responses import EdgeResponses, instance_tag
from rmctl.controllers.kinds.bundle.backend_checks import LATE_EVIDENCE_SECONDS, list_former_jobs
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.rollout.batches import Policy, RolloutMember, Version
from rmctl.controllers.workloads.rollout.inputs import is_restart, spec_version
from rmctl.controllers.workloads.rollout.proof import job_version, runs_its_spec
from rmctl.controllers.workloads.rollout.version_records import Versions, describe_failure
from rmctl.resources.kinds.bundle import Bundle, Rollout
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.rollout import TrafficBaseline, TrafficOutcome, TrafficVerdict
from rmctl.resources.kinds.version_record import VersionRecord
from rmctl.resources.model import updated
from rmctl.resources.records.event import Event
from rmctl.resources.records.responses import MIN_REQUESTS_FOR_MAJORITY, InstanceResponses, Period, Tally
from rmctl.resources.status.traffic_verdict import describe_missing_verdict, describe_traffic
from rmctl.resources.values import changed

COUNT_LAG_SECONDS = 12.0
"""One sample at the default heartbeat interval, and its delivery."""
LATE_COUNTS_SECONDS = 60.0
"""How long a silent edge's counts are awaited after a watch, and counts are compared after a rollout without one."""


class Judgement(NamedTuple):
    members: list[RolloutMember]
    """In an entry that is clearly worse, one updated job has `server_errors`."""
    verdicts: dict[str, TrafficVerdict]
    baselines: dict[str, TrafficBaseline]


class _Comparison(NamedTuple):
    new: Tally
    old: Tally

    @property
    def is_worse(self) -> bool:
        return self.new.is_clearly_worse_than(self.old)

    @property
    def is_sufficient(self) -> bool:
        """Whether this much traffic would expose a total failure of a version whose predecessor had no errors."""
        return Tally(self.new.requests, self.new.requests).is_clearly_worse_than(Tally(self.old.requests))

    @property
    def is_alike(self) -> bool:
        """Whether the new version did about as well as the old one."""
        return self.new.requests >= MIN_REQUESTS_FOR_MAJORITY and not self.new.has_higher_rate_than(self.old)

    @property
    def certain(self) -> _Comparison:
        return _Comparison(self.new.certain, self.old.certain)

    def verdict(self, outcome: TrafficOutcome, node: str = "") -> TrafficVerdict:
        return TrafficVerdict(
            outcome=outcome,
            requests=self.new.requests,
            errors=self.new.errors,
            unanswered=self.new.unanswered + self.new.late,
            old_requests=self.old.requests,
            old_errors=self.old.failures,
            node=node,
        )


@dataclass(frozen=True)
class _RoutedEntry:
    members: Sequence[RolloutMember]
    jobs: Mapping[str, Job]
    desired: Mapping[str, JobSpec]
    responses: Sequence[InstanceResponses]
    usual: Period
    former: Collection[str]
    """The instances of another entry, whose routes this one is taking over."""

    def is_updated(self, member: RolloutMember) -> bool:
        runs_version = self.jobs[member.name].status.run_fingerprint == run_fingerprint(self.desired[member.name])
        return runs_version and member.state != "outdated"

    def list_watched_to_the_end(self, policy: Policy, now: float) -> set[str]:
        ready = (member for member in self.members if member.state == "ready" and self.is_updated(member))
        return {member.name for member in ready if now >= member.ready_since + policy.min_ready_seconds}

    @property
    def version(self) -> str:
        specs = (self.desired[member.name] for member in self.members)
        return next((spec_version(updated(spec, restarted_at=None))[:16] for spec in specs), "")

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
        if is_same and before.baselines:
            return _judge_late(before, members, desired, view)
        return Judgement(members, before.traffic if is_same else {}, {})
    if not before.is_active:
        before = updated(before, baselines={})
    is_watched = watches_requests(bundle, before, policy, view)
    verdicts, baselines = {}, {}
    for name, entry in _routed_entries(before, members, desired, view).items():
        baseline, verdict = before.baselines.get(name), before.traffic.get(name, TrafficVerdict())
        uncounted: set[str] = set()
        is_new = name not in before.groups or before.groups[name].version != version.groups.get(name)
        if is_new or (baseline is None and entry.former):
            baseline = None if view.change.undo else _begin(entry, baseline, verdict, now)
            verdict = TrafficVerdict()
        elif baseline is not None and verdict.outcome not in ("Worse", "Overruled") and before.counts_requests(now):
            baseline = _with_late_counts(baseline, entry, now)
            verdict, baseline = _judge(entry, baseline, verdict, view, is_watched=is_watched)
            if is_watched:
                uncounted = {each.name for each in entry.members if _awaits_counts(each, policy, view, now)}
                members = [changed(each, awaits_counts=True) if each.name in uncounted else each for each in members]
        if baseline is not None and (condemned := baseline.condemned) is not None and verdict.outcome != "Worse":
            if verdict.outcome == "Passed":
                baseline = updated(baseline, condemned=None)
            elif entry.list_watched_to_the_end(policy, now) - uncounted:
                verdict = condemned
        if baseline is not None:
            verdicts[name], baselines[name] = verdict, baseline
        if verdict.outcome == "Worse":
            members = _with_culprit(members, entry, verdict)
    return Judgement(members, verdicts, baselines)


def _judge_late(
    before: Rollout, members: list[RolloutMember], desired: Mapping[str, JobSpec], view: BundleView
) -> Judgement:
    entries = _routed_entries(before, members, desired, view)
    verdicts = dict(before.traffic)
    baselines = {}
    for name, baseline in before.baselines.items():
        verdicts[name], baselines[name] = _judge(entries[name], baseline, verdicts[name], view, is_watched=False)
    return Judgement(members, verdicts, baselines)


def with_late_watch(rollout: Rollout, before: Rollout, now: float) -> Rollout:
    """Keep counting after a plain deploy, which usually ends before its first counts arrive."""
    until = before.counted_until or now + LATE_COUNTS_SECONDS
    baselines = {
        name: baseline
        for name, baseline in rollout.baselines.items()
        if now < until and baseline.requests and rollout.traffic[name].outcome == "Unwatched"
    }
    return updated(rollout, baselines=baselines, counted_until=until if baselines else None)


def _routed_entries(
    before: Rollout, members: Sequence[RolloutMember], desired: Mapping[str, JobSpec], view: BundleView
) -> dict[str, _RoutedEntry]:
    jobs = {job.name: job for job in view.jobs}
    routes = [route for route in view.routes if route.spec.forwards_http]
    entries = {}
    for name in sorted({route.spec.job for route in routes} | before.baselines.keys()):
        own = [member for member in members if member.group == name and member.state != "missing"]
        own_routes = [route for route in routes if route.spec.job == name]
        responses = [row for route in own_routes for row in view.responses.of(route)]
        former = {instance_tag(job) for route in own_routes for job in list_former_jobs(route.spec, name, view)}
        entries[name] = _RoutedEntry(own, jobs, desired, responses, view.responses.usual(own_routes), former)
    return entries


def _begin(
    entry: _RoutedEntry, earlier: TrafficBaseline | None, verdict: TrafficVerdict, now: float
) -> TrafficBaseline | None:
    """Return None if the entry is unchanged, or only restarts. A change during a rollout keeps its baseline."""
    instances = tuple(sorted({*entry.old_instances(), *entry.former}))
    if earlier is not None:
        condemned = verdict if verdict.outcome == "Worse" else earlier.condemned
        return updated(
            earlier,
            instances=instances,
            is_final=True,
            is_obsolete=False,
            version=entry.version,
            condemned=condemned if entry.version == earlier.version else None,
        )
    outdated = (member.name for member in entry.members if member.state == "outdated")
    if not entry.former and all(is_restart(entry.jobs[name].spec, entry.desired[name]) for name in outdated):
        return None
    baseline = TrafficBaseline(instances=instances, version=entry.version, usual=tuple(entry.usual))
    return _with_late_counts(baseline, entry, now)


def _with_late_counts(baseline: TrafficBaseline, entry: _RoutedEntry, now: float) -> TrafficBaseline:
    """The counts lag, so the last requests from before the rollout arrive after it has begun.

    Later ones are ignored: until an edge has reloaded, it counts a new instance as the old one whose port it has taken.
    """
    ready_times = (entry.jobs[member.name].status.ready_at for member in entry.members if entry.is_updated(member))
    if baseline.is_final or now > min(filter(None, ready_times), default=now) + COUNT_LAG_SECONDS:
        return baseline
    new = entry.instances(entry.is_updated)
    new_lineups = {row.lineup for row in entry.responses if row.instance in new}
    old = Tally.of(
        row for row in entry.responses if row.instance in baseline.instances and row.lineup not in new_lineups
    )
    if old.requests <= baseline.requests and old.errors <= baseline.errors:
        return baseline
    return updated(baseline, **old._asdict())


def watches_requests(bundle: Bundle, before: Rollout, policy: Policy, view: BundleView) -> bool:
    """Return True if a clearly worse version halts the rollout. A canary pause is watched only on request."""
    update = bundle.spec.update
    if update.halt_on_errors and policy.canary and not before.promoted:
        return True
    is_enabled = update.halt_on_errors
    if is_enabled is None:
        is_enabled = view.change.undone_on_failure(update.on_failure)
    return is_enabled and policy.min_ready_seconds > 0 and not before.is_paused


def _awaits_counts(member: RolloutMember, policy: Policy, view: BundleView, now: float) -> bool:
    """An agent that has reached the job is also new enough to say what its counts cover."""
    overdue_seconds = now - (member.ready_since + policy.min_ready_seconds)
    was_reached = any(check.state == "Reached" for check in view.checks_of(member.label))
    limit_seconds = LATE_COUNTS_SECONDS if view.check_results is None else LATE_EVIDENCE_SECONDS
    if member.state != "ready" or not was_reached or not 0 <= overdue_seconds < limit_seconds:
        return False
    tags = filter(None, (route.spec.instances.get(member.label) for route in view.routes))
    return any(view.responses.counted_seconds(tag) < policy.min_ready_seconds for tag in tags)


def _judge(
    entry: _RoutedEntry, baseline: TrafficBaseline, previous: TrafficVerdict, view: BundleView, *, is_watched: bool
) -> tuple[TrafficVerdict, TrafficBaseline]:
    old = entry.old_instances() | set(baseline.instances)
    new = entry.instances(entry.is_updated) - old
    earlier = Tally(*(getattr(baseline, name) for name in Tally._fields))
    usual = Period(*baseline.usual)
    if earlier.requests < MIN_REQUESTS_FOR_MAJORITY and not earlier.failures:  # as just after an undo
        earlier = max(earlier, usual.tally_of_a_minute)
    lineups = sorted({row.lineup for row in entry.responses if row.instance in new})
    comparisons = [_Comparison(entry.tally(new, each), entry.tally(old, each)) for each in lineups]
    has_lost_answers = _has_lost_answers(entry, new, lineups, usual.at_most(earlier), view)

    def weighed(comparison: _Comparison) -> _Comparison:
        return comparison if has_lost_answers else comparison.certain

    if any(weighed(_Comparison(each.old, earlier)).is_worse for each in comparisons):
        baseline = updated(baseline, is_obsolete=True)
    overall = _Comparison(entry.tally(new), earlier)
    if any(tag in old for route in view.routes for tag in route.spec.instances.values()):
        overall = overall._replace(old=entry.tally(old))
    elif not (baseline.is_obsolete or _suggests_an_outage(overall.new, comparisons)):
        comparisons.append(overall)
    if not is_watched and (previous.outcome != "Unwatched" or previous.is_worse or not overall.new.requests):
        return previous, baseline
    if worse := next((each for each in comparisons if weighed(each).is_worse), None):
        return updated(worse.verdict("Worse" if is_watched else "Unwatched"), is_worse=True), baseline
    if not is_watched:
        return overall.verdict("Unwatched"), baseline
    if gap := _find_gap(view.responses):
        return overall.verdict(*gap), baseline
    if baseline.is_obsolete or all(each.is_mostly_broken for each in overall):
        return overall.verdict("SharedErrors"), baseline
    if overall.new.failures and overall.old.requests and overall.new.has_higher_rate_than(overall.old):
        return overall.verdict("Inconclusive"), baseline
    if any(each.certain.is_sufficient for each in comparisons):
        return overall.verdict("Passed"), baseline
    if previous.outcome == "Passed":
        return previous, baseline
    if any(each.is_sufficient for each in comparisons):
        return overall.verdict("Inconclusive"), baseline
    return overall.verdict("TooFewRequests" if new else "NotRestarted"), baseline


def _suggests_an_outage(new: Tally, concurrent: Sequence[_Comparison]) -> bool:
    """A version that has matched the old jobs beside it is not blamed for a minority of later failures."""
    return any(each.is_alike for each in concurrent) and not new.is_mostly_bad


def _has_lost_answers(
    entry: _RoutedEntry, new: set[str], lineups: Sequence[str], usual: Period, view: BundleView
) -> bool:
    """Beside old instances, the new ones owe only their share of the usual answers."""
    tally, total = entry.tally(new), sum(row.requests for row in entry.responses if row.lineup in lineups)
    seconds = view.responses.covered_seconds(new) * tally.requests / max(total, 1)
    return tally.over(seconds).has_lost_answers_since(usual)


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
        return entry.tally({instance_tag(entry.jobs[member.name])}).failures

    culprit = max(filter(entry.is_updated, entry.members), key=errors_of, default=None)
    if culprit is None:
        return members
    message = describe_traffic(verdict.model_dump(by_alias=True)) or ""
    return [changed(member, server_errors=message) if member.name == culprit.name else member for member in members]


def overruled(rollout: Rollout) -> Rollout:
    """Record an operator's consent to the condemned versions, including those that are being retried."""
    traffic = dict(rollout.traffic)
    for name, verdict in rollout.traffic.items():
        baseline = rollout.baselines.get(name)
        if verdict.outcome == "Worse":
            traffic[name] = updated(verdict, outcome="Overruled")
        elif baseline is not None and baseline.condemned is not None:
            traffic[name] = updated(baseline.condemned, outcome="Overruled")
    baselines = {name: updated(baseline, condemned=None) for name, baseline in rollout.baselines.items()}
    return updated(rollout, traffic=traffic, baselines=baselines)


def with_request_failures(versions: Versions, before: Rollout, after: Rollout, view: BundleView) -> Versions:
    """Mark the versions that have just been found clearly worse or left unjudged, and clear those that serve well."""
    condemned = {name: verdict for name, verdict in after.traffic.items() if verdict.is_worse}
    known = {name for name, verdict in before.traffic.items() if verdict.is_worse}
    records = list(versions.records or ())
    events = list(versions.events)
    for index, record in enumerate(records):
        if record.current and record.entry in condemned.keys() - known:
            failure = describe_traffic(condemned[record.entry].model_dump(by_alias=True)) or ""
            runs = tuple(job.status.run_fingerprint for job in _list_jobs(record, view))
            records[index] = updated(record, request_failure=failure, failing_runs=runs)
            events.append(Event("VersionFailed", describe_failure(records[index]), "Warning"))
        elif record.request_failure and _serves_well(record, view):
            records[index] = updated(record, request_failure="", failing_runs=())
        if record.current and before.is_active and not after.is_active and record.entry in after.traffic:
            gap = describe_missing_verdict(after.traffic[record.entry].model_dump(by_alias=True))
            records[index] = updated(records[index], unjudged=gap or "")
    return versions._replace(records=tuple(records), events=tuple(events))


def _list_jobs(record: VersionRecord, view: BundleView) -> list[Job]:
    jobs = (job for job in view.jobs if job.spec.entry == record.entry and runs_its_spec(job))
    return [job for job in jobs if job_version(job.spec) in record.job_versions]


def _serves_well(record: VersionRecord, view: BundleView) -> bool:
    tags = set(map(instance_tag, _list_jobs(record, view)))
    return Tally.of(row for route in view.routes for row in view.responses.of(route) if row.instance in tags).is_healthy
