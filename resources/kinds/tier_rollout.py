"""The progress of replacing a tier's outdated instances, as recorded in its pool's status."""

from __future__ import annotations

from typing import Any, Literal

from rmctl.resources.model import Frozen, Instant

PROVING_SECONDS = 300.0


class LastGoodSettings(Frozen):
    """The settings of the instances that a rollout replaces, or that a tier without instances would have launched."""

    instance: dict[str, Any]
    """The `spec.instance` of the newest of them."""
    shapes: tuple[dict[str, Any], ...] = ()
    """Their instance types."""
    zones: tuple[str, ...] = ()
    """Their zones."""
    region: str | None = None
    """Their region."""
    problem: str = ""
    """Why the provider no longer launches them."""


class Canary(Frozen):
    """The jobs that are the first of their entries on an instance with the new settings."""

    nodes: tuple[str, ...]
    """The instances that they moved to."""
    jobs: tuple[str, ...]
    """The jobs' UIDs."""
    since: Instant
    """When they arrived."""


class TierHalt(Frozen):
    """Why a tier has stopped replacing its instances, until it changes, the halt is disproved, or `rmctl promote`."""

    reason: Literal["Failed", "Stuck", "TimedOut"]
    """`Failed`: a job has crashed on a new instance, or could not start. `Stuck`: a job could not move there.
    `TimedOut`: the instance did not join or was lost, or a job did not stay ready."""
    node: str
    """The new instance."""
    message: str
    """What happened, with the job's or the provider's error."""
    at: Instant | None = None
    """When the rollout halted. The new instances that existed then accept no new jobs."""
    settings: LastGoodSettings | None = None
    """The settings of `node`, if it had joined."""
    boot_error: str | None = None
    """Why the launch of `node` failed, if it did not join."""
    suspect_zone: str | None = None
    """Set while the zone of a `node` that did not join may be the cause, rather than its settings. It is empty if the
    provider chose the zone."""
    suspect_entry: str | None = None
    """The entry that failed, until it has been ready for a minute again. Its failure on an old instance lifts the
    halt."""


class TierObstacle(Frozen):
    """What keeps a tier from replacing its next instance."""

    message: str
    """The obstacle, and what would help."""
    since: Instant
    """When the rollout first met an obstacle after its last progress."""


class RetriedAttempt(Frozen):
    """An attempt of a job that is down because of an abandoned or closed instance, and that the job gives up."""

    job: str
    """The job's UID."""
    run_generation: int
    """The job's `status.runGeneration`."""
    attempt: int
    """The job's `status.attempt`."""


class TierRollout(Frozen):
    """The latest rollout of one tier."""

    tier: str
    """The name of the tier."""
    version: str
    """A fingerprint of the launch settings that are being rolled out."""
    since: Instant
    """When the rollout began."""
    phase: Literal["canary", "rolling", "idle"]
    """`canary`: the new settings have yet to keep jobs ready for five minutes. `rolling`: the spares and the other
    instances are being replaced. `idle`: the rollout is complete."""
    is_passive: bool = False
    """Whether the pool lacks `outdated`. The rollout then replaces nothing, and only watches the `unproven` entries."""
    outdated: int = 0
    """The number of instances that remain to be replaced."""
    replaced: int = 0
    """The number of instances that have been replaced."""
    last_good: LastGoodSettings | None = None
    """The settings to launch while the rollout is halted. Unset if the current ones are known to be good."""
    instances: tuple[str, ...] = ()
    """The instances with the new settings, on which a crash halts the rollout."""
    canary: Canary | None = None
    """The jobs that are proving the new settings."""
    unproven: tuple[str, ...] = ()
    """The entries, as PROJECT/BUNDLE/ENTRY, that had a service in the pool when the rollout began, and have yet to keep
    a job ready on the new settings for five minutes."""
    never_ready: tuple[str, ...] = ()
    """The entries that came to the new settings without having worked anywhere."""
    has_passed: bool = False
    """Whether any job has done so."""
    completed_at: Instant | None = None
    """When the last instance got the new settings. From then on, only the `unproven` entries can halt the rollout."""
    halt: TierHalt | None = None
    """Why the rollout has halted."""
    obstacle: TierObstacle | None = None
    """What the rollout is waiting for. After five minutes, the pool is `Stalled`."""
    promoted_at: Instant | None = None
    """When `rmctl promote` last continued the rollout."""
    ignored: tuple[str, ...] = ()
    """What cannot halt the rollout: entries that failed on old instances, `neverReady` entries once the image works for
    others, and whatever `rmctl promote` skipped."""
    abandoned: tuple[str, ...] = ()
    """The instances of an earlier rollout that was undone or had halted. They are replaced first."""
    retried: tuple[RetriedAttempt, ...] = ()
    """The jobs that had failed on those instances or before a halt, and were given another attempt."""

    @property
    def is_active(self) -> bool:
        return self.phase != "idle"

    @property
    def is_watching(self) -> bool:
        """Whether a job's failure may matter."""
        return self.is_active or bool(self.unproven)

    @property
    def fallback(self) -> LastGoodSettings | None:
        """The settings that launches use instead of the tier's."""
        return self.last_good if self.halt and self.last_good and not self.last_good.problem else None
