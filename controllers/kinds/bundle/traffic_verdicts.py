"""Judges each updated entry by the responses that the edge has counted for its old and its new instances.

The versions are compared only over periods in which the route had the same instances, so that an outage or a bad client
weighs on both alike. Once no old instance is serving, the minute before the rollout stands in for it.

Long polls and one client's repeated request look like failures, but come on top of the usual traffic. They therefore
count only if the new version also gives fewer prompt answers than the routes used to get. A scanner's 4xx
responses come on top too, and count only once they have replaced nearly all answers.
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
from rmctl.resources.kinds.route import Route, Takeover
from rmctl.resources.kinds.version_record import VersionRecord
from rmctl.resources.model import updated
from rmctl.resources.names import job_display_name
from rmctl.resources.records.event import Event
from rmctl.resources.records.responses import (
    MIN_REQUESTS_FOR_MAJORITY,
    PROMPT_SECONDS,
    WARM_UP_SECONDS,
    InstanceResponses,
    Period,
    Tally,
)
from rmctl.resources.status.traffic_verdict import describe_missing_verdict, describe_traffic
from rmctl.resources.values import changed

COUNT_LAG_SECONDS = 12.0
"""One sample at the default heartbeat interval, and its delivery."""
LATE_COUNTS_SECONDS = 60.0
"""How long a silent edge's counts are awaited after `minReadySeconds`."""
SILENT_EDGE_SECONDS = 15.0
"""The same after a watch, if some edge node has not reported at all lately."""
WATCHED_REQUESTS = 10
"""This many answers clear a version. An entry that had fewer in the minute before is not waited for."""
WATCH_SECONDS, FAILING_WATCH_SECONDS, SUSPECT_WATCH_SECONDS = 20.0, 30.0, 60.0
"""The longest wait for them, the longest while some requests are failing, and while it may be hanging."""
MISSING_ANSWERS_SHARE = 0.15
LONG_POLL_SECONDS = 45.0
"""Most long polls are answered sooner."""
NO_TRAFFIC = ("TooFewRequests", "NotRestarted", "SilentEdge")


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

    def is_worse_with(self, refused: int) -> bool:
        """Count this many 4xx responses as failures, unless the old version has stopped answering too."""
        new = self.new._replace(errors=self.new.errors + min(refused, self.new.others)).certain
        return bool(refused and self.old.answers) and new.is_clearly_worse_than(self.old.certain)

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

    def list_serving(self, active: str, view: BundleView) -> list[RolloutMember]:
        """Return the updated jobs that receive requests."""
        ready = (member for member in self.members if member.state == "ready" and self.is_updated(member))
        return [each for each in ready if self.desired[each.name].role == active and _was_reached(each, view)]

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


class _Evidence(NamedTuple):
    """An entry's counts, sorted by version."""

    entry: _RoutedEntry
    new: set[str]
    old: set[str]
    concurrent: Sequence[_Comparison]
    """One per lineup in which the new version has served."""
    earlier: Tally
    """The minute before the rollout."""
    period: Period
    """The new version's responses. Beside old instances, it has had only its share of the time."""
    expected: Period
    seconds: float
    """How long the new version has been counted."""

    @classmethod
    def of(cls, entry: _RoutedEntry, baseline: TrafficBaseline, view: BundleView) -> _Evidence:
        old = entry.old_instances() | set(baseline.instances)
        new = entry.instances(entry.is_updated) - old
        earlier = Tally(*(getattr(baseline, name) for name in Tally._fields))
        usual = Period(*baseline.usual)
        if earlier.requests < MIN_REQUESTS_FOR_MAJORITY and not earlier.failures:  # as just after an undo
            earlier = max(earlier, usual.tally_of_a_minute)
        lineups = sorted({row.lineup for row in entry.responses if row.instance in new})
        concurrent = [_Comparison(entry.tally(new, each), entry.tally(old, each)) for each in lineups]
        tally, total = entry.tally(new), sum(row.requests for row in entry.responses if row.lineup in lineups)
        seconds = view.responses.covered_seconds(new)
        period = tally.over(seconds * tally.requests / max(total, 1))
        return cls(entry, new, old, concurrent, earlier, period, usual.at_most(earlier), seconds)

    @property
    def is_busy(self) -> bool:
        """A scanner's 404s could not clear a version."""
        return self.earlier.requests - self.earlier.others >= WATCHED_REQUESTS

    @property
    def has_lost_answers(self) -> bool:
        """Old instances get the same mix of requests, which shows this far sooner than the rate of answers does."""
        is_behind_peers = any(each.new.leaves_more_unanswered_than(each.old) for each in self.concurrent)
        if self.seconds >= LONG_POLL_SECONDS and self.is_hanging and self.lacks_answers:
            return True
        is_warm = self.seconds >= WARM_UP_SECONDS
        return is_warm and (is_behind_peers or self.period.has_lost_answers_since(self.expected))

    @property
    def is_hanging(self) -> bool:
        """Whether many requests have had no response, and none has had a late one, as a long poll would."""
        new = self.entry.tally(self.new)
        return new.unanswered >= MIN_REQUESTS_FOR_MAJORITY and not new.slow

    @property
    def lacks_answers(self) -> bool:
        """Whether there are fewer prompt answers than usual, even if chance could still explain that."""
        return self.period.prompt < (1 - MISSING_ANSWERS_SHARE) * self.expected.scaled_to(self.period.seconds).prompt

    @property
    def is_still_slow(self) -> bool:
        """Whether most answers have been slow, unlike the usual ones. Only prompt ones show that a warm-up is over."""
        return self.period.slow > self.period.prompt and self.expected.prompt > self.expected.slow

    @property
    def settled_share(self) -> float:
        """A request that hangs is not counted for its first seconds, so the counts are complete only before those."""
        return 1 - PROMPT_SECONDS / max(self.seconds, PROMPT_SECONDS)

    @property
    def clears_version(self) -> bool:
        new = self.entry.tally(self.new)
        settled = int(new.answers * self.settled_share)
        hanging = Tally(settled + new.unanswered, unanswered=new.unanswered)
        return settled >= WATCHED_REQUESTS and not hanging.has_higher_rate_than(self.earlier)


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
    if not watches_requests(bundle, policy):
        return Judgement(members, {}, {})
    if not before.is_active:
        before = updated(before, baselines={})
    active = view.peers.active.get(bundle.name, "primary")
    verdicts, baselines = {}, {}
    for name, entry in _routed_entries(before, members, desired, view).items():
        baseline, verdict = before.baselines.get(name), before.traffic.get(name, TrafficVerdict())
        uncounted: set[str] = set()
        watched: set[str] = set()
        is_new = name not in before.groups or before.groups[name].version != version.groups.get(name)
        if is_new or (baseline is None and entry.former):
            baseline = None if view.change.undo else _begin(entry, baseline, verdict, now)
            verdict = TrafficVerdict()
        elif baseline is not None and verdict.outcome not in ("Worse", "Overruled") and before.counts_requests(now):
            baseline = _with_late_counts(baseline, entry, now)
            evidence = _Evidence.of(entry, baseline, view)
            verdict, baseline = _judge(evidence, baseline, verdict, view)
            if policy.watches_every_batch:
                uncounted = {each.name for each in entry.members if _awaits_counts(each, policy, view, now)}
            elif verdict.outcome in NO_TRAFFIC and not (evidence.is_busy or verdict.requests):
                verdict = TrafficVerdict()
            if policy.min_ready_seconds and evidence.is_busy and not baseline.is_watch_over:
                serving = entry.list_serving(active, view)
                baseline = _watch(evidence, serving, baseline, verdict, view, now)
                watched = set() if baseline.is_watch_over else {member.name for member in serving}
            members = [_with_waits(each, uncounted, watched) for each in members]
        if baseline is not None and (condemned := baseline.condemned) is not None and verdict.outcome != "Worse":
            if verdict.outcome == "Passed":
                baseline = updated(baseline, condemned=None)
            elif entry.list_watched_to_the_end(policy, now) - uncounted - watched:
                verdict = condemned
        if baseline is not None:
            verdicts[name], baselines[name] = verdict, baseline
        if verdict.outcome == "Worse":
            members = _with_culprit(members, entry, verdict, before)
    return Judgement(members, verdicts, baselines)


def judge_takeover(takeover: Takeover, route: Route, serving: Sequence[Job], view: BundleView, now: float) -> Takeover:
    """Judge the jobs that are `serving` a route from another bundle, as if they were a release of its former jobs."""
    members = [RolloutMember(job.name, job_display_name(job.name), job.spec.entry, "ready") for job in serving]
    jobs, specs = {job.name: job for job in serving}, {job.name: job.spec for job in serving}
    entry = _RoutedEntry(members, jobs, specs, view.responses.of(route), view.responses.usual([route]), ())
    baseline = _with_counts(takeover.baseline, entry)
    if not serving:
        usual = baseline.usual if takeover.failed_runs else tuple(entry.usual)
        return updated(takeover, baseline=updated(baseline, usual=usual, watched_since=None))
    view = changed(view, routes=[route])
    evidence = _Evidence.of(entry, baseline, view)
    if not evidence.is_busy:
        return updated(takeover, baseline=updated(baseline, is_watch_over=True))
    verdict, baseline = _judge(evidence, baseline, takeover.verdict, view)
    if verdict.outcome != "Worse":
        baseline = _watch(evidence, members, baseline, verdict, view, now)
    return updated(takeover, baseline=baseline, verdict=verdict)


def _with_waits(member: RolloutMember, uncounted: set[str], watched: set[str]) -> RolloutMember:
    if member.name not in uncounted and member.name not in watched:
        return member
    return changed(member, awaits_counts=member.name in uncounted, awaits_verdict=member.name in watched)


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
            watched_since=None,
            is_watch_over=False,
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
    return _with_counts(baseline, entry)


def _with_counts(baseline: TrafficBaseline, entry: _RoutedEntry) -> TrafficBaseline:
    new = entry.instances(entry.is_updated)
    new_lineups = {row.lineup for row in entry.responses if row.instance in new}
    old = Tally.of(
        row for row in entry.responses if row.instance in baseline.instances and row.lineup not in new_lineups
    )
    if old.requests <= baseline.requests and old.errors <= baseline.errors:
        return baseline
    return updated(baseline, **old._asdict())


def watches_requests(bundle: Bundle, policy: Policy) -> bool:
    """Return True if a clearly worse version halts the rollout."""
    update = bundle.spec.update
    return update.halt_on_errors is not False and bool(policy.min_ready_seconds or update.canary)


def _watch(
    evidence: _Evidence,
    serving: Sequence[RolloutMember],
    baseline: TrafficBaseline,
    verdict: TrafficVerdict,
    view: BundleView,
    now: float,
) -> TrafficBaseline:
    """End the wait once the requests have cleared the version, or enough time has been counted. `serving` gets them."""
    if not serving:
        return updated(baseline, watched_since=None)
    since = min(baseline.watched_since or now, now)
    tags = (instance_tag(evidence.entry.jobs[member.name]) for member in serving)
    counted_seconds = max(map(view.responses.counted_seconds, tags))
    seconds = WATCH_SECONDS
    if verdict.outcome == "Inconclusive":
        is_suspect = evidence.lacks_answers or evidence.is_hanging
        seconds = SUSPECT_WATCH_SECONDS if is_suspect else FAILING_WATCH_SECONDS
    late_seconds = SILENT_EDGE_SECONDS if verdict.outcome == "SilentEdge" else LATE_EVIDENCE_SECONDS
    is_cleared = verdict.outcome in ("Passed", "SharedErrors") and evidence.clears_version
    if is_cleared or counted_seconds >= seconds or now >= since + seconds + late_seconds:
        return updated(baseline, watched_since=None, is_watch_over=True)
    return updated(baseline, watched_since=since)


def _awaits_counts(member: RolloutMember, policy: Policy, view: BundleView, now: float) -> bool:
    overdue_seconds = now - (member.ready_since + policy.min_ready_seconds)
    limit_seconds = LATE_COUNTS_SECONDS if view.check_results is None else LATE_EVIDENCE_SECONDS
    if member.state != "ready" or not _was_reached(member, view) or not 0 <= overdue_seconds < limit_seconds:
        return False
    tags = filter(None, (route.spec.instances.get(member.label) for route in view.routes))
    return any(view.responses.counted_seconds(tag) < policy.min_ready_seconds for tag in tags)


def _was_reached(member: RolloutMember, view: BundleView) -> bool:
    return any(check.state == "Reached" for check in view.checks_of(member.label))


def _judge(
    evidence: _Evidence, baseline: TrafficBaseline, previous: TrafficVerdict, view: BundleView
) -> tuple[TrafficVerdict, TrafficBaseline]:
    entry, new, old = evidence.entry, evidence.new, evidence.old
    comparisons = list(evidence.concurrent)
    has_lost_answers = evidence.has_lost_answers
    refused = evidence.period.count_refusals(evidence.expected, evidence.settled_share)

    def weighed(comparison: _Comparison) -> _Comparison:
        return comparison if has_lost_answers else comparison.certain

    if any(weighed(_Comparison(each.old, evidence.earlier)).is_worse for each in comparisons):
        baseline = updated(baseline, is_obsolete=True)
    overall = _Comparison(entry.tally(new), evidence.earlier)
    if any(tag in old for route in view.routes for tag in route.spec.instances.values()):
        overall = overall._replace(old=entry.tally(old))
    elif not (baseline.is_obsolete or _suggests_an_outage(overall.new, comparisons)):
        comparisons.append(overall)
    if worse := next((each for each in comparisons if weighed(each).is_worse), None):
        return updated(worse.verdict("Worse"), is_worse=True), baseline
    if refusing := next((each for each in comparisons if each.is_worse_with(refused)), None):
        return updated(refusing.verdict("Worse"), refused=min(refused, refusing.new.others), is_worse=True), baseline
    if gap := _find_gap(view.responses):
        return overall.verdict(*gap), baseline
    if baseline.is_obsolete or all(each.is_mostly_broken for each in overall):
        return overall.verdict("SharedErrors"), baseline
    if overall.new.failures and overall.old.requests and overall.new.has_higher_rate_than(overall.old):
        return overall.verdict("Inconclusive"), baseline
    if evidence.period.may_be_refusing(evidence.expected):
        return updated(overall.verdict("Inconclusive"), refused=overall.new.others), baseline
    if evidence.is_still_slow:
        return overall.verdict("Inconclusive"), baseline
    if any(each.certain.is_sufficient for each in comparisons):
        return overall.verdict("Passed"), baseline
    if previous.outcome == "Passed":
        return previous, baseline
    if any(each.is_sufficient for each in comparisons):
        return overall.verdict("Inconclusive"), baseline
    return overall.verdict("TooFewRequests" if new else "NotRestarted"), baseline


def _suggests_an_outage(new: Tally, concurrent: Sequence[_Comparison]) -> bool:
    """A version that has matched the old jobs beside it is blamed only for failing most requests, if they did not."""
    peers = [each.old for each in concurrent if each.is_alike]
    if new.is_mostly_bad:
        return any(old.is_mostly_bad for old in peers)
    return bool(peers)


def _find_gap(responses: EdgeResponses) -> tuple[TrafficOutcome, str] | None:
    """Return why some responses are unknown, and on which node. The others can condemn a version, but not clear it."""
    for node, report in responses.reports.items():
        if report is None:
            return "SilentEdge", node
        if not report.counts_instances:
            return "OldAgent", node
    return None if responses.reports else ("SilentEdge", "")


def _with_culprit(
    members: list[RolloutMember], entry: _RoutedEntry, verdict: TrafficVerdict, before: Rollout
) -> list[RolloutMember]:
    def errors_of(member: RolloutMember) -> int:
        return entry.tally({instance_tag(entry.jobs[member.name])}).failures

    suspects = (member for member in entry.members if entry.is_updated(member) or member.name in before.fallen_back)
    culprit = max(suspects, key=errors_of, default=None)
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
