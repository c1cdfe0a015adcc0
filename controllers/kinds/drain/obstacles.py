"""Why jobs cannot leave a drained node now, wherever there is capacity, for both a drain and its dry run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rmctl.controllers import disruption
from rmctl.controllers.disruption import Go, Request, Urgency, Wait
from rmctl.controllers.kinds.drain.jobs import JobSeen
from rmctl.controllers.messages import give_up_node
from rmctl.controllers.move_rules import has_had_turn
from rmctl.resources.cron import next_time
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DrainSpec, ObstacleReason
from rmctl.resources.kinds.job import DeferralReason, Job
from rmctl.resources.kinds.migration import Strategy
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool, Window
from rmctl.resources.names import Ref, people

IN_PROGRESS: frozenset[DeferralReason] = frozenset({"Busy", "Pulling", "Reloading", "Replacing", "Moving"})
"""Deferrals that end without anyone's help."""


class Obstacle(NamedTuple):
    reason: ObstacleReason
    message: str
    is_clause: bool = False
    """The message has its own subject, as in "it is the last ready job"."""

    @property
    def predicate(self) -> str:
        """The message as it reads after the job's name."""
        return f"is waiting: {self.message}" if self.is_clause else self.message


@dataclass(frozen=True)
class Terms:
    """A drain of one node, at one instant."""

    spec: DrainSpec
    urgency: Urgency
    timeout_seconds: float
    node: Node | None
    pool: Pool | None
    now: float
    late: bool = False
    """The drain has timed out."""

    @property
    def forced(self) -> bool:
        return self.urgency >= Urgency.FORCED

    @property
    def opening(self) -> float | None:
        """When the pool's next window opens; None if the drain need not wait for one."""
        return None if self.forced or self.pool is None else _next_opening(self.pool.spec.disruption.windows, self.now)

    def strategy_for(self, job: Job) -> Strategy | None:
        return self.spec.strategies.get(people(job.name), self.spec.strategy)


def find_obstacles(jobs: Sequence[JobSeen], terms: Terms) -> dict[Ref, Obstacle]:
    """Co-located jobs move together, so the obstacle of one holds back the others."""
    waiting = [(seen, seen.job) for seen in jobs if seen.job is not None and _has_yet_to_leave(seen, seen.job, terms)]
    own = {seen.ref: obstacle for seen, job in waiting if (obstacle := _obstacle(seen, job, terms)) is not None}
    shared = {
        seen.ref: Obstacle("CoLocated", f"must share a node with {people(mate.name)}, which cannot move now")
        for seen, job in waiting
        for mate in disruption.co_located(job, seen.siblings)
        if mate.ref in own and job.spec.active
    }
    return shared | own


def ask(seen: JobSeen, job: Job, terms: Terms) -> Go | Wait:
    """The answer that the job will get when its move, or its stop, is about to disturb it."""
    if not job.spec.active:
        return disruption.may_disturb(job, seen.siblings, Request("move", Urgency.IMMEDIATE), seen.budget)
    move = seen.under_way
    urgency = max(terms.urgency, Urgency.FORCED if move is not None and move.spec.force else Urgency.NORMAL)
    request = disruption.move_request(job, seen.siblings, urgency, terms.strategy_for)
    return disruption.may_disturb(job, seen.siblings, request, seen.budget)


def _has_yet_to_leave(seen: JobSeen, job: Job, terms: Terms) -> bool:
    if not seen.here or job.deleting or job.status.node != terms.spec.node or job.status.phase == "backoff":
        return False
    return seen.under_way is None or not has_had_turn(seen.under_way.status.phase)


def _obstacle(seen: JobSeen, job: Job, terms: Terms) -> Obstacle | None:
    answer = ask(seen, job, terms)
    if isinstance(answer, Wait) and answer.job.uid == job.uid and answer.reason == "RunningToCompletion":
        return _silent(terms) or _running_to_completion(terms)
    if not job.spec.active:
        return _waiting(answer)
    lasting = _silent(terms) or _pinned(job, terms.spec.node) or _missing_secret(seen)
    if lasting is not None:
        return lasting
    if seen.restarts_itself:
        return _blocked_update(job)
    return _waiting(answer) or (_window(terms) if seen.under_way is None else None)


def _waiting(answer: Go | Wait) -> Obstacle | None:
    """`Busy` is not an obstacle: the move is prepared while another job holds the permit."""
    if isinstance(answer, Go) or answer.reason == "Busy":
        return None
    return Obstacle(answer.reason, disruption.explain(answer, "move"), is_clause=True)


def _silent(terms: Terms) -> Obstacle | None:
    node = terms.node
    if node is None or node.status.phase not in ("silent", "lost"):
        return None
    waits = (
        "is silent: waits until it counts as lost" if node.status.phase == "silent" else "is lost: waits for its return"
    )
    return Obstacle("NodeSilent", f"{node.name} {waits}, or for {give_up_node(node.name)}")


def _running_to_completion(terms: Terms) -> Obstacle:
    if terms.late:
        return Obstacle("RunningToCompletion", "is still running to completion")
    waiting = f"is running to completion; waiting up to {format_duration(terms.timeout_seconds)}"
    return Obstacle("RunningToCompletion", f"{waiting}, then evicting it" if terms.forced else waiting)


def _pinned(job: Job, node: str) -> Obstacle | None:
    if job.spec.node == node:
        return Obstacle("Pinned", f"is bound to {node} by its field `node`")
    container = job.spec.container
    if job.status.data_node != node or container is None or not container.keeps_data:
        return None
    volumes = list(dict.fromkeys(container.named_volumes))
    named = f"volume {volumes[0]}" if len(volumes) == 1 else f"volumes {', '.join(volumes)}"
    way_out = f"`rmctl stop {people(job.name)} --now` stops it and keeps the data"
    return Obstacle("Pinned", f"is bound to {node} by its {named}; {way_out}")


def _missing_secret(seen: JobSeen) -> Obstacle | None:
    if seen.missing_secret is None:
        return None
    secret, key = seen.missing_secret.secret, seen.missing_secret.key
    way_out = f"set it with `rmctl secret set {secret} {key}`"
    return Obstacle("NoSecret", f"cannot start again: secret {secret} has no key {key}; {way_out}")


def _blocked_update(job: Job) -> Obstacle | None:
    deferred = job.status.deferred
    if deferred is None or deferred.reason in IN_PROGRESS:
        return None
    return Obstacle("UpdateBlocked", f"leaves when it restarts with its new spec, which is waiting: {deferred.message}")


def _window(terms: Terms) -> Obstacle | None:
    opening = terms.opening
    if opening is None or terms.pool is None:
        return None
    waits = f"waits until {rfc3339(opening)}, when pool {terms.pool.name} allows moves"
    return Obstacle("OutsideWindow", f"{waits}; --force does not wait")


def _next_opening(windows: Sequence[Window], now: float) -> float | None:
    """When the next window opens; None if one is open now, or if there are no windows."""
    if not windows or any(_is_open(window, now) for window in windows):
        return None
    return min(next_time(window.cron, window.time_zone, now) for window in windows)


def _is_open(window: Window, now: float) -> bool:
    """Whether the window has opened within its duration."""
    return next_time(window.cron, window.time_zone, now - window.duration_seconds) <= now
