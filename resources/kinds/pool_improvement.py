"""The actions with which a pool improves its placement, and their record in its status."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from rmctl.resources.kinds.tier_rollout import TierRollout
from rmctl.resources.model import Frozen, Instant

Reason = Literal["separate", "outdated", "makeRoom", "return", "spot", "earlierTier", "consolidate"]
"""In order of precedence."""
IMPROVES_LABEL = "rmctl/improves"
"""The label on the migrations that a pool creates. Its value is the pool's name."""


class PlannedMove(Frozen):
    """The move of one job."""

    job: str
    """The job, as BUNDLE/ROLE/JOB."""
    project: str
    """The job's project."""
    generation: int
    """The job's generation when the move was planned."""
    node: str
    """The node to move to."""


class PlannedLaunch(Frozen):
    """The instance that is launched before any job moves."""

    node: str
    """The name of the instance's node."""
    tier: str
    """The tier to launch in."""
    instance_type: str
    """The instance type."""
    zone: str = ""
    """The zone to launch in. If empty, the tier chooses."""
    is_spare: bool = False
    """Whether the instance takes the place of a spare."""


class Action(Frozen):
    """One step of `disruption.improve`: moving jobs off one node."""

    reason: Reason
    """The entry of `disruption.improve` that the action serves."""
    node: str
    """The node that the jobs leave."""
    tier: str = ""
    """The tier of that node, if it is a cloud instance."""
    summary: str
    """What the action does, and what it gains."""
    moves: tuple[PlannedMove, ...] = ()
    """The jobs and their targets. Omitted once the action has ended."""
    launch: PlannedLaunch | None = None
    """The instance to launch, if any."""
    saving_per_hour: float = 0
    """By how much the pool's hourly price falls. Negative if it rises."""
    phase: Literal["proposed", "launching", "moving", "done", "failed", "cancelled"] = "proposed"
    """`failed`: a launch or a move went wrong. `cancelled`: the plan no longer held, or an operator intervened."""
    since: Instant | None = None
    """When the phase began."""
    message: str = ""
    """Why the action failed or was cancelled."""
    is_partial: bool = False
    """Whether some of an outdated instance's jobs stay for a later action, because no type fits all of them."""
    is_refused: bool = False
    """Whether the provider refused the launch. That is retried, and does not count as a failure."""
    is_overtaken: bool = False
    """Whether it was cancelled because a job changed, or took its capacity. `outdated` then soon tries once more."""

    @property
    def retires(self) -> bool:
        """Whether the aim is to terminate the instance, with this action or a later one."""
        return self.reason not in ("separate", "makeRoom")

    @property
    def terminates(self) -> bool:
        return self.retires and not self.is_partial


class Finding(Frozen):
    """What the planner would do next for one reason."""

    reason: Reason
    """The entry of `disruption.improve`."""
    action: Action | None = None
    """The best action, if there is one."""
    obstacle: str = ""
    """Why there is no action, or why it cannot start now."""
    blocked_tiers: dict[str, str] = Field(default_factory=dict)
    """For `outdated`, what keeps each tier from replacing an instance, unless it is only waiting its turn."""

    @property
    def is_ready(self) -> bool:
        return self.action is not None and not self.obstacle

    def describe(self) -> str:
        if self.action is None:
            return self.obstacle
        return self.action.summary + (self.obstacle and f"; on hold: {self.obstacle}")


class ImprovementStatus(Frozen):
    """The state of `disruption.improve`."""

    started: int = 0
    """The number of actions that have been started."""
    current: Action | None = None
    """The action in progress."""
    findings: tuple[Finding, ...] = ()
    """The planner's latest result for each enabled reason. Empty while an action is in progress."""
    history: tuple[Action, ...] = ()
    """The actions of the last week, newest first, up to 50."""
    failures: dict[str, int] = Field(default_factory=dict)
    """The consecutive failures per reason since the pool's spec last changed. A reason stops at two, except for
    `outdated`, whose rollouts halt instead."""
    rollouts: tuple[TierRollout, ...] = ()
    """The latest rollout of each tier."""
    cordoned: tuple[str, ...] = ()
    """The instances that accept no new jobs, because they are being replaced."""
    closed: tuple[str, ...] = ()
    """The instances that accept no new jobs, because the rollout of their settings has halted."""
