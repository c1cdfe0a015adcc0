"""Advances each tier's rollout: begins it, proves a canary for each entry, halts it and completes it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from rmctl.controllers.cloud import join_backoff, last_good
from rmctl.controllers.cloud.outdated import find_difference, settings_of
from rmctl.controllers.fleet.node_loss import is_reclaimed
from rmctl.controllers.fleet.tier_rollouts.view import (
    REMOVED,
    RolloutView,
    continuing_rollouts,
    entry_of,
    has_image,
    image_in,
    is_active_service,
    is_passive,
    is_pinned,
    is_ready_since,
    is_unproven,
)
from rmctl.controllers.workloads.disruption.policy import is_movable, is_serving
from rmctl.controllers.workloads.rollout.proof import PROOF_SECONDS
from rmctl.resources import conditions
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.job import Job, LastExit
from rmctl.resources.kinds.node import InstanceDescription, Node
from rmctl.resources.kinds.pool import Pool, Tier
from rmctl.resources.kinds.pool_improvement import Action
from rmctl.resources.kinds.tier_rollout import PROVING_SECONDS, Canary, TierHalt, TierObstacle, TierRollout
from rmctl.resources.model import updated
from rmctl.resources.records.exits import exit_status
from rmctl.resources.records.machine import BOOT_TIMEOUT

READY_TIMEOUT_SECONDS = 600.0
EARLIER_CRASH_SECONDS = 600.0
"""The period before a rollout in which a crash means that the job was already crashing."""
HALT_DELAY_SECONDS = 30.0
"""How long before a halt the job that was waiting for the instance may have launched another."""
MIN_NEVER_READY_CRASHES = 5
"""About a minute of restarts, so that a job whose source is slightly late keeps its instance on any image."""

Step = Callable[[TierRollout, RolloutView, float], TierRollout]


def advance(pool: Pool, view: RolloutView, now: float) -> tuple[TierRollout, ...]:
    """Return the rollouts as they stand before the pool's action takes its next step."""
    previous = {rollout.tier: rollout for rollout in continuing_rollouts(pool)}
    rollouts = []
    for tier in sorted({*previous, *view.versions}):
        if is_passive(pool) and (view.versions.get(tier) == REMOVED or pool.spec.elastic_tier is None):
            continue
        rollout = previous.get(tier)
        if tier in view.versions:
            outdated = [
                node for node in view.instances.values() if node.spec.tier == tier and node.name in view.outdated
            ]
            rollout = _begin(pool, tier, rollout, outdated, view, now)
            rollout = _follow(pool, rollout, 0 if is_passive(pool) else len(outdated), view, now)
        elif rollout is not None and (spec := pool.spec.tier(tier)) is not None:
            rollout = with_obstacle(rollout, f"it cannot launch instances: {view.supply.obstacle(spec)}", now)
        if rollout is not None and (rollout.is_active or rollout.version != REMOVED):
            rollouts.append(rollout)
    return tuple(rollouts)


def _begin(
    pool: Pool, tier: str, previous: TierRollout | None, outdated: Sequence[Node], view: RolloutView, now: float
) -> TierRollout | None:
    """Return the previous rollout, unless the tier has changed or its instances have aged since that one."""
    version, spec = view.versions[tier], pool.spec.tier(tier)
    good = previous and previous.last_good
    is_return = bool(good and spec and last_good.is_specified_by(good, spec, view.supply.catalog(spec).image))
    if (
        previous is not None
        and previous.halt is not None
        and not is_return
        and _is_still_current(previous.halt, spec, view)
    ):
        return updated(previous, version=version)
    if previous is not None and previous.version == version:
        if previous.is_active or previous.is_passive or not outdated:
            return previous
        if previous.unproven:
            return updated(previous, since=now, phase="rolling", replaced=0)
        return TierRollout(tier=tier, version=version, since=now, phase="rolling")
    if previous is None and not outdated and tier not in view.previous_settings:
        return None
    abandoned = set(previous.abandoned if previous else ())
    if is_return:
        abandoned |= view.outdated
    elif previous is not None and previous.halt is not None:
        abandoned |= set(previous.instances)
    changed = [node for node in outdated if find_difference(node, pool.spec, view.supply, node.created_at)]
    if is_return:
        good = None
    elif previous is not None and _is_watching_same_image(previous, view) and not changed:
        return updated(previous, version=version)  # only a type or a zone was added
    elif previous is None or good is None or _is_proven(previous, view):
        captured = last_good.capture([node for node in changed if node.name not in abandoned] or changed)
        good = captured or view.previous_settings.get(tier) or (None if _has_joined_settings(pool, tier) else good)
    rollout = TierRollout(
        tier=tier,
        version=version,
        since=now,
        phase="canary" if good is not None and changed else "rolling",
        last_good=good,
        unproven=() if good is None else _running_entries(view),
        abandoned=tuple(node.name for node in outdated if node.name in abandoned),
    )
    return _as_passive(rollout, previous, view) if is_passive(pool) else rollout


def _is_watching_same_image(rollout: TierRollout, view: RolloutView) -> bool:
    is_watching = bool(rollout.completed_at and rollout.unproven and rollout.instances)
    return is_watching and rollout.tier not in view.previous_settings


def _has_joined_settings(pool: Pool, tier: str) -> bool:
    """Settings that nothing has ever joined with do not supersede the last good ones."""
    status = pool.status.tier(tier)
    return status is not None and status.joined_settings is not None


def _as_passive(rollout: TierRollout, previous: TierRollout | None, view: RolloutView) -> TierRollout:
    """Nothing is replaced, so the rollout is complete. It watches the entries that have run only on earlier images."""
    running = [job for job in view.jobs.values() if job.status.started_at and job.status.node in view.instances]
    old_image = "" if rollout.last_good is None else image_in(rollout.last_good)
    old_nodes = view.outdated | {name for name, node in view.instances.items() if has_image(node, old_image)}
    on_old = {entry_of(job) for job in running if job.status.node in old_nodes}
    on_old.update(previous.unproven if previous else ())
    new_instances = _new_instances(rollout, view)
    on_new = {entry_of(job) for job in running if job.status.node in new_instances}
    unproven = tuple(entry for entry in rollout.unproven if entry in on_old and entry not in on_new)
    return updated(rollout, is_passive=True, phase="idle", completed_at=rollout.since, unproven=unproven)


def _running_entries(view: RolloutView) -> tuple[str, ...]:
    """The jobs of other tiers count too, since a drain or a failure may bring them here."""
    services = (job for job in view.jobs.values() if is_active_service(job))
    alive = (job for job in services if job.status.phase not in ("completed", "dropped"))
    return tuple(sorted({entry_of(job) for job in alive if job.status.ever_ran or not job.status.refusals}))


def _is_proven(rollout: TierRollout, view: RolloutView) -> bool:
    """Only the tier's movable jobs are awaited, since the others may not reach the new settings for months."""
    if rollout.canary is not None or (rollout.unproven and not rollout.has_passed):
        return False
    nodes = {name for name, node in view.instances.items() if node.spec.tier == rollout.tier}
    awaited = (job for job in view.jobs.values() if job.status.node in nodes and is_movable(job) and not is_pinned(job))
    if any(is_unproven(job, rollout) for job in awaited):
        return False
    has_passed = rollout.phase == "rolling" and rollout.halt is None and rollout.promoted_at is None
    return has_passed or not rollout.is_active


def _is_still_current(halt: TierHalt, tier: Tier | None, view: RolloutView) -> bool:
    """Adding a type or a zone is no fix, since the tier would launch the same instance again."""
    if halt.node in view.instances:
        return halt.node not in view.outdated
    if halt.settings is None or tier is None:
        return False
    return last_good.is_specified_by(halt.settings, tier, view.supply.catalog(tier).image)


def _follow(
    pool: Pool, rollout: TierRollout | None, outdated: int, view: RolloutView, now: float
) -> TierRollout | None:
    if rollout is None:
        return None
    is_untried = rollout.last_good is not None and join_backoff.is_untried(pool, rollout.tier)
    if not (rollout.is_watching or is_untried):
        return rollout
    abandoned = tuple(name for name in rollout.abandoned if name in view.instances)
    rollout = updated(rollout, outdated=outdated, abandoned=abandoned, instances=_new_instances(rollout, view))
    rollout = _follow_never_ready(rollout, view)
    if rollout.halt is not None:
        rollout = _follow_suspect_zone(_follow_fallback(pool, rollout, view), view)
        return _follow_suspect_entry(rollout, view, now)
    machine_steps: tuple[Step, ...] = ()
    if rollout.completed_at is None:
        machine_steps = (_follow_boots, _follow_losses)
    elif is_untried:
        machine_steps = (_follow_boots,)
    for step in (_follow_crashes, _follow_rejections, *machine_steps, _follow_canary):
        if (halt := (rollout := step(rollout, view, now)).halt) is not None:
            return _halted(rollout, halt, view, now)
    action = pool.status.improvement and pool.status.improvement.current  # its jobs may yet become the canary
    if action is None:
        started = (job for job in view.arrivals if _has_started(job, view) and job.belongs_to not in view.updating)
        rollout = _with_canary(rollout, [job for job in started if is_unproven(job, rollout)], now)
    if outdated or rollout.canary is not None or (action and action.tier == rollout.tier):
        return rollout
    return _completed(rollout, now)


def _has_started(job: Job, view: RolloutView) -> bool:
    node = view.instances.get(job.status.node or "")
    return bool(job.status.started_at) and node is not None and node.status.boot_id is not None


def _halted(rollout: TierRollout, halt: TierHalt, view: RolloutView, now: float) -> TierRollout:
    settings = last_good.capture([view.instances[halt.node]]) if halt.node in view.instances else None
    return updated(_active(rollout), halt=updated(halt, at=now, settings=settings), completed_at=None, obstacle=None)


def _with_canary(rollout: TierRollout, jobs: Sequence[Job], now: float) -> TierRollout:
    arrived = {job.uid: node for job in jobs if (node := job.status.node or "") in rollout.instances}
    if rollout.canary is not None or not arrived:
        return rollout
    canary = Canary(nodes=tuple(sorted(set(arrived.values()))), jobs=tuple(sorted(arrived)), since=now)
    return updated(_active(rollout), canary=canary)


def _active(rollout: TierRollout) -> TierRollout:
    return rollout if rollout.is_active else updated(rollout, phase="rolling")


def _completed(rollout: TierRollout, now: float) -> TierRollout:
    unproven = tuple(entry for entry in rollout.unproven if entry not in rollout.ignored)
    return updated(
        rollout,
        phase="idle",
        completed_at=rollout.completed_at or now,
        unproven=unproven,
        instances=rollout.instances if unproven else (),
        ignored=tuple(name for name in rollout.ignored if name in rollout.instances),
        retried=rollout.retried if rollout.abandoned else (),
        obstacle=None,
    )


def _new_instances(rollout: TierRollout, view: RolloutView) -> tuple[str, ...]:
    """An instance of a type that the tier has kept is not new, and neither is one with settings known to be good."""
    if rollout.last_good is None:
        return ()
    old = settings_of(InstanceDescription.model_validate(rollout.last_good.instance))

    def is_new(node: Node) -> bool:
        if node.spec.tier != rollout.tier or node.name in view.outdated or node.spec.instance is None:
            return False
        return node.created_at >= rollout.since or settings_of(node.spec.instance) != old

    return tuple(sorted(name for name, node in view.instances.items() if name in rollout.instances or is_new(node)))


def _follow_never_ready(rollout: TierRollout, view: RolloutView) -> TierRollout:
    """A job that has never worked may only lack its source, so it cannot discredit an image that works for others.

    Its entry is recorded, since its early crashes must not start to count once it has been ready.
    """
    entries = set(rollout.never_ready)
    ignored = set(rollout.ignored)
    for job, node in view.never_ready:
        if rollout.completed_at is None:
            is_watched = job.belongs_to not in view.updating  # its earlier version may have yet to prove the image
        else:
            is_watched = is_unproven(job, rollout)
        if is_watched and node in rollout.instances:
            entries.add(entry_of(job))
            if rollout.has_passed or node in view.with_working_image:
                ignored.add(entry_of(job))
    return updated(rollout, never_ready=tuple(sorted(entries)), ignored=tuple(sorted(ignored)))


def _follow_fallback(pool: Pool, rollout: TierRollout, view: RolloutView) -> TierRollout:
    """Give up the last good settings once the provider rejects them, as it does a deleted image."""
    known = {entry.until for tier in pool.status.tiers if tier.name == rollout.tier for entry in tier.backoff}
    for entry in view.supply.launch_backoffs:
        is_new = entry.tier == rollout.tier and whole_milliseconds(entry.until) not in known
        if is_new and entry.code == "INVALID" and rollout.fallback is not None:
            return updated(rollout, last_good=updated(rollout.fallback, problem=entry.reason))
    return rollout


def _follow_suspect_zone(rollout: TierRollout, view: RolloutView) -> TierRollout:
    """Blame the new settings once the old ones have joined in the same zone. Lift the halt if they are not to blame."""
    halt = rollout.halt
    if halt is None or halt.suspect_zone is None or rollout.last_good is None:
        return rollout
    in_zone = _instances_in(halt.suspect_zone, view)
    new = [node for node in in_zone if node.name in rollout.instances]
    later = (node for node in in_zone if node.created_at >= (halt.at or 0.0) - HALT_DELAY_SECONDS)
    old = [node for node in later if node not in new and has_image(node, image_in(rollout.last_good))]
    has_joined_late = any(node.name == halt.node and node.status.boot_id is not None for node in new)
    if has_joined_late or _is_silent(in_zone) or any(_find_boot_timeout(node, view) for node in old):
        excused = (node.name for node in new if _find_boot_timeout(node, view))
        return updated(rollout, halt=None, ignored=tuple(sorted({*rollout.ignored, *excused})))
    if any(node.status.boot_id is not None for node in old):
        return updated(rollout, halt=updated(halt, suspect_zone=None))
    return rollout


def _follow_suspect_entry(rollout: TierRollout, view: RolloutView, now: float) -> TierRollout:
    """Lift the halt if the entry fails on the old settings too. Once it has recovered, a failure has another cause."""
    halt = rollout.halt
    if halt is None or halt.suspect_entry is None:
        return rollout
    jobs = [job for job in view.jobs.values() if entry_of(job) == halt.suspect_entry]
    on_old = (job for job in jobs if _is_old(job.status.node or "", rollout, view))
    is_unready = any(has_stayed_unready(job, now) for job in on_old)
    if is_unready or halt.suspect_entry in _entries_crashed_on_old(rollout, view):
        return updated(rollout, halt=None, ignored=tuple(sorted({*rollout.ignored, halt.suspect_entry})))
    if now >= (halt.at or 0.0) + PROOF_SECONDS and any(is_ready_since(job, now - PROOF_SECONDS) for job in jobs):
        return updated(rollout, halt=updated(halt, suspect_entry=None))
    return rollout


def _is_old(name: str, rollout: TierRollout, view: RolloutView) -> bool:
    node = view.instances.get(name)
    if node is None or rollout.last_good is None or name in rollout.instances or name in rollout.abandoned:
        return False
    return name in view.outdated or has_image(node, image_in(rollout.last_good))


def has_stayed_unready(job: Job, now: float) -> bool:
    ready = conditions.find(job.status.conditions, "Ready")
    if job.status.started_at is None or ready is None or ready.status != "False" or is_serving(job):
        return False
    return now >= max(job.status.started_at, ready.last_transition_time) + READY_TIMEOUT_SECONDS


def _entries_crashed_on_old(rollout: TierRollout, view: RolloutView) -> set[str]:
    entries = set()
    for job, last in _relevant_crashes(rollout, view):
        # A passive rollout lasts for months, and an occasional crash is what brings a job to the new image.
        is_occasional = rollout.is_passive and last.ran_seconds >= EARLIER_CRASH_SECONDS
        if _is_old(last.node, rollout, view) and not is_occasional:
            entries.add(entry_of(job))
    return entries


def _relevant_crashes(rollout: TierRollout, view: RolloutView) -> Iterator[tuple[Job, LastExit]]:
    for job, last in view.crashes:
        is_recent = last.at >= rollout.since - EARLIER_CRASH_SECONDS
        if is_recent and (rollout.completed_at is None or _is_first_try(job, rollout, view)):
            yield job, last


def _instances_in(zone: str, view: RolloutView) -> list[Node]:
    return [node for node in view.instances.values() if (node.spec.zone or "") == zone]


def _is_silent(nodes: Sequence[Node]) -> bool:
    joined = [node for node in nodes if node.status.boot_id is not None and not is_reclaimed(node)]
    return bool(joined) and all(node.status.is_unresponsive for node in joined)


def _find_boot_timeout(node: Node, view: RolloutView) -> str | None:
    """A launch that the provider refuses or takes back says nothing about the settings, so only a timeout counts."""
    machine = node.status.machine
    if node.status.phase != "booting" or machine is None:
        return None
    timeouts = (entry.reason for entry in view.supply.launch_backoffs if entry.code == BOOT_TIMEOUT)
    return machine.problem if machine.problem in timeouts else None


def _follow_crashes(rollout: TierRollout, view: RolloutView, _now: float) -> TierRollout:
    if rollout.last_good is None:
        return rollout
    ignored = {*rollout.ignored, *_entries_crashed_on_old(rollout, view)}
    for job, last in _relevant_crashes(rollout, view):
        if last.node not in rollout.instances or last.node in rollout.abandoned:
            continue
        if last.at <= (rollout.promoted_at or 0.0):
            ignored.add(entry_of(job))
        elif last.at >= rollout.since and entry_of(job) not in ignored and _is_evidence(job, rollout):
            error = last.reason or f"{exit_status(last.code, last.signal)} after {format_duration(last.ran_seconds)}"
            message = f"{job.ref} crashed on {last.node}: {error}"
            if job.belongs_to in view.updating:
                message += f", during an update of {job.belongs_to}, which may be the cause"
            halt = TierHalt(reason="Failed", node=last.node, message=message, suspect_entry=entry_of(job))
            return updated(rollout, halt=halt)
    return updated(rollout, ignored=tuple(sorted(ignored)))


def _is_evidence(job: Job, rollout: TierRollout) -> bool:
    """A job that had never worked has to keep crashing, and does not count once it has recovered."""
    if entry_of(job) not in rollout.never_ready:
        return True
    if is_serving(job):
        return False
    return job.status.consecutive_failures >= MIN_NEVER_READY_CRASHES or job.status.phase == "dropped"


def _follow_rejections(rollout: TierRollout, view: RolloutView, _now: float) -> TierRollout:
    for job, refusal in view.rejections:
        if refusal.node in rollout.instances and _is_first_try(job, rollout, view):
            message = f"{job.ref} could not start on {refusal.node}: {refusal.reason}"
            return updated(rollout, halt=TierHalt(reason="Failed", node=refusal.node, message=message))
    return rollout


def _is_first_try(job: Job, rollout: TierRollout, view: RolloutView) -> bool:
    """Return True if the settings are new to the job, and its own version is not."""
    return is_unproven(job, rollout) and job.belongs_to not in view.updating


def _follow_boots(rollout: TierRollout, view: RolloutView, _now: float) -> TierRollout:
    for node in (view.instances[name] for name in rollout.instances if name not in rollout.ignored):
        error = _find_boot_timeout(node, view)
        zone = node.spec.zone or ""
        if error is not None and not _is_silent(_instances_in(zone, view)):
            halt = TierHalt(reason="TimedOut", node=node.name, message=f"{node.name} did not start: {error}")
            suspect_zone = zone if _needs_comparison(rollout, zone, view) else None
            return updated(rollout, halt=updated(halt, boot_error=error, suspect_zone=suspect_zone))
    return rollout


def _needs_comparison(rollout: TierRollout, zone: str, view: RolloutView) -> bool:
    """No job launches the old settings after a replacement has failed, so an old instance that is running suffices."""
    if rollout.last_good is None:
        return False
    if rollout.completed_at is not None:
        return True
    return not any(node.name in view.outdated and node.status.phase == "running" for node in _instances_in(zone, view))


def _follow_losses(rollout: TierRollout, view: RolloutView, _now: float) -> TierRollout:
    """An image that freezes makes no job crash. A reclaim says nothing about the settings."""
    for node in (view.instances[name] for name in rollout.instances if name not in rollout.ignored):
        if node.status.phase == "lost" and not node.status.reclaimed:
            message = f"{node.name} has stopped responding"
            return updated(rollout, halt=TierHalt(reason="TimedOut", node=node.name, message=message))
    return rollout


def _follow_canary(rollout: TierRollout, view: RolloutView, now: float) -> TierRollout:
    """A canary whose jobs have all left has proved nothing, so the next replacement becomes the canary."""
    if rollout.canary is None:
        return rollout
    if not (jobs := _proving_jobs(rollout, view.jobs)):
        return updated(rollout, canary=None)
    for job in (job for job in jobs if not is_serving(job)):
        ready = conditions.find(job.status.conditions, "Ready")
        if ready is not None and now >= max(ready.last_transition_time, rollout.canary.since) + READY_TIMEOUT_SECONDS:
            message = f"{job.ref} did not stay ready on {job.status.node}: it {ready.message}"
            halt = TierHalt(reason="TimedOut", node=job.status.node or "", message=message, suspect_entry=entry_of(job))
            return updated(rollout, halt=halt)
    passes_at = proven_at(rollout, view.jobs)
    if passes_at is None or now < passes_at:
        return rollout
    passed = set(map(entry_of, jobs))
    unproven = tuple(entry for entry in rollout.unproven if entry not in passed)
    return updated(rollout, phase="rolling", canary=None, unproven=unproven, has_passed=True)


def _proving_jobs(rollout: TierRollout, jobs: Mapping[str, Job]) -> list[Job]:
    canary = rollout.canary
    if canary is None:
        return []
    watched = (jobs[uid] for uid in canary.jobs if uid in jobs and entry_of(jobs[uid]) not in rollout.ignored)
    return [job for job in watched if job.status.node in canary.nodes and job.spec.active and not job.deleting]


def proven_at(rollout: TierRollout, jobs: Mapping[str, Job]) -> float | None:
    """Return when the canary passes if its jobs stay ready, or None while one of them is not ready."""
    proving = _proving_jobs(rollout, jobs)
    if rollout.canary is None or not proving or not all(map(is_serving, proving)):
        return None
    ready = filter(None, (conditions.find(job.status.conditions, "Ready") for job in proving))
    return max((rollout.canary.since, *(each.last_transition_time for each in ready))) + PROVING_SECONDS


def with_obstacle(rollout: TierRollout, message: str, now: float) -> TierRollout:
    if not message or not rollout.is_active or rollout.is_passive or rollout.halt is not None:
        return updated(rollout, obstacle=None)
    since = now if rollout.obstacle is None else rollout.obstacle.since
    return updated(rollout, obstacle=TierObstacle(message=message, since=since))


def after_action(
    rollout: TierRollout, action: Action, moved: Sequence[Job], view: RolloutView, now: float
) -> TierRollout:
    """Record an action that has just entered its phase. `moved` holds its jobs."""
    is_own = action.reason == "outdated" and action.tier == rollout.tier
    if not rollout.is_active:
        return rollout
    if action.phase == "launching":
        launched = (action.launch.node,) if is_own and action.launch and rollout.version == REMOVED else ()
        return updated(rollout, instances=(*rollout.instances, *launched))
    if is_own and action.is_refused:
        return with_obstacle(rollout, f"{action.message}; the launch will be retried", now)
    if is_own and action.phase in ("moving", "done"):
        is_replaced = action.phase == "done" and action.terminates
        rollout = updated(rollout, obstacle=None, replaced=rollout.replaced + is_replaced)
    if action.phase == "moving" or rollout.halt is not None:
        return rollout
    firsts = [job for job in moved if _needs_proof(job, rollout)]
    may_halt = rollout.completed_at is None or bool(firsts)
    if action.phase == "failed" and may_halt and (target := next(_new_targets(rollout, action, view), None)):
        stuck = {entry_of(job) for job in moved if job.status.node not in rollout.instances} - set(rollout.ignored)
        entry = stuck.pop() if len(stuck) == 1 else None
        halt = TierHalt(reason="Stuck", node=target, message=action.message, suspect_entry=entry)
        return _halted(rollout, halt, view, now)
    return _with_canary(rollout, firsts, now)


def _needs_proof(job: Job, rollout: TierRollout) -> bool:
    if rollout.phase == "canary" or is_unproven(job, rollout):
        return True
    is_unlisted = job.created_at >= rollout.since
    return is_unlisted and rollout.promoted_at is None and rollout.completed_at is None


def _new_targets(rollout: TierRollout, action: Action, view: RolloutView) -> Iterator[str]:
    """A move that fails because its target has gone silent or was reclaimed says nothing about the settings."""
    for name in (move.node for move in action.moves if move.node in rollout.instances):
        if (node := view.instances.get(name)) is not None and node.status.phase == "running":
            yield name


def find_hold(rollouts: Sequence[TierRollout], action: Action) -> TierRollout | None:
    """Return the halted or proving rollout that the action would continue, or whose settings it would spread."""
    targets = {move.node for move in action.moves}
    for rollout in (each for each in rollouts if each.halt is not None or each.canary is not None):
        is_own = action.reason == "outdated" and action.tier == rollout.tier
        if is_own and not action.moves and action.launch is None and action.node in rollout.abandoned:
            continue  # its failing jobs may need the headroom
        if (
            is_own
            or (action.launch and action.launch.tier == rollout.tier)
            or not targets.isdisjoint(rollout.instances)
        ):
            return rollout
    return None


def promoted(rollout: TierRollout, now: float) -> TierRollout:
    """Skip the canaries, and whatever has failed so far. Another job's crash halts the rollout again."""
    ignored = tuple(sorted({*rollout.ignored, *rollout.instances}))
    return updated(
        rollout, phase="rolling", canary=None, unproven=(), halt=None, obstacle=None, promoted_at=now, ignored=ignored
    )
