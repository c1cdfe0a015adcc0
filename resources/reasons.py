"""The reasons that the built-in kinds report, and what each one means.

To add a Ready reason, add its name to a row of its kind. `conditions.condition` accepts only declared names. Status,
`wait`, alerts, the pages and `squeue` ask for a reason's `Meaning` instead of listing names. The reasons of custom
kinds are free text.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal, NamedTuple, TypeAlias, get_args, get_origin

Nature = Literal["healthy", "changing", "waiting", "blocked", "needsOperator", "ended"]
"""
healthy: it works as specified.
changing: it is starting, stopping or updating. This becomes a problem if it lasts.
waiting: it is waiting its turn, or doing the work that it was created for. This is no problem.
blocked: something is wrong, which may pass by itself.
needsOperator: something is wrong, and stays so until someone acts.
ended: it has finished its work, or was called off.
"""


class Meaning(NamedTuple):
    """What a Ready reason says about its resource."""

    nature: Nature


HEALTHY, CHANGING, WAITING = Meaning("healthy"), Meaning("changing"), Meaning("waiting")
BLOCKED, NEEDS_OPERATOR, ENDED = Meaning("blocked"), Meaning("needsOperator"), Meaning("ended")

# The Ready reasons, by kind. A name that occurs with both statuses is in a HEALTHY row, and in one other row.

CommonReason = (
    Annotated[Literal["Deleting"], CHANGING]
    | Annotated[Literal["ReconcileFailed", "EffectDeferred", "EffectUnknown", "NotReported"], BLOCKED]
    | Annotated[Literal["Paused", "NoDefinition", "DefinitionUnusable"], NEEDS_OPERATOR]
)
JobReason = (
    Annotated[Literal["Running", "Moving", "Dormant", "Scheduled"], HEALTHY]
    | Annotated[Literal["Starting", "Stopping", "Scheduled"], CHANGING]
    | Annotated[Literal["Busy", "Active", "Pulling", "Reloading", "Replacing", "Moving"], CHANGING]
    | Annotated[Literal["Queued", "WaitingForJob", "WaitingForGang", "WaitingForReservation"], WAITING]
    | Annotated[Literal["Protected", "RunningToCompletion"], WAITING]
    | Annotated[Literal["CrashLooping", "NoFit", "Recovering", "Broken", "NotReady", "NodeSilent"], BLOCKED]
    | Annotated[Literal["Provisioning", "WaitingForVolume", "WaitingForNode", "LastReady", "NoSecret"], BLOCKED]
    | Annotated[Literal["RunFailed", "RunMissed", "UpdateBlocked"], BLOCKED]
    | Annotated[Literal["DataLost", "NoProgram", "NoImage", "NotShared", "FilesRefused"], NEEDS_OPERATOR]
    | Annotated[Literal["Exited", "OutputPaused", "ReplacementFailed", "DependencyFailed", "Dropped"], NEEDS_OPERATOR]
    | Annotated[Literal["Completed", "Cancelled"], ENDED]
)
BundleReason = (
    Annotated[Literal["AllRunning", "Dormant", "Scheduled"], HEALTHY]
    | Annotated[Literal["Starting", "Stopping", "RollingOut"], CHANGING]
    | Annotated[Literal["Queued", "WaitingForJob", "WaitingForReservation", "Protected"], WAITING]
    | Annotated[Literal["CrashLooping", "NoFit", "Recovering", "JobNotReady", "NodeSilent"], BLOCKED]
    | Annotated[Literal["SwitchHeld"], BLOCKED]
    | Annotated[Literal["DataLost", "NoProgram", "NoImage", "NotShared", "FilesRefused"], NEEDS_OPERATOR]
    | Annotated[Literal["Exited", "OutputPaused", "RolloutFailed", "JobDropped", "Broken"], NEEDS_OPERATOR]
    | Annotated[Literal["Completed", "Cancelled"], ENDED]
)
NodeServiceReason = (
    Annotated[Literal["AllRunning"], HEALTHY]
    | Annotated[Literal["Starting", "RollingOut"], CHANGING]
    | Annotated[Literal["Protected"], WAITING]
    | Annotated[Literal["CrashLooping"], BLOCKED]
    | Annotated[Literal["RolloutFailed", "InvalidSpec"], NEEDS_OPERATOR]
)
TemplateReason = (
    Annotated[Literal["Valid"], HEALTHY]
    | Annotated[Literal["RollingOut"], CHANGING]
    | Annotated[Literal["Protected"], WAITING]
)
VolumeReason = (
    Annotated[Literal["New", "InUse", "Unused", "Filling"], HEALTHY]
    | Annotated[Literal["Lost", "Filling", "BackupFailed"], BLOCKED]
    | Annotated[Literal["Unclaimed"], NEEDS_OPERATOR]
)
EdgeReason = (
    Annotated[Literal["Serving"], HEALTHY]
    | Annotated[Literal["Starting"], CHANGING]
    | Annotated[Literal["NotReady", "NoHolder"], BLOCKED]
    | Annotated[Literal["NoNodes"], NEEDS_OPERATOR]
)
AddressReason = (
    Annotated[Literal["Held", "Unused"], HEALTHY] | Annotated[Literal["NoBackend", "Moving", "Contested"], BLOCKED]
)
RouteReason = (
    Annotated[Literal["Serving"], HEALTHY]
    | Annotated[Literal["Reloading"], CHANGING]
    | Annotated[Literal["NoEdge", "Unreachable", "NoCertificate", "NoBackend"], BLOCKED]
    | Annotated[Literal["NotAllowed"], NEEDS_OPERATOR]
    | Annotated[Literal["Ended"], ENDED]
)
PoolReason = (
    Annotated[Literal["HasCapacity"], HEALTHY]
    | Annotated[Literal["NodesUnavailable"], BLOCKED]
    | Annotated[Literal["NoNodes"], NEEDS_OPERATOR]
)
SparePoolReason = (
    Annotated[Literal["AtTarget"], HEALTHY]
    | Annotated[Literal["Provisioning", "BackingOff"], BLOCKED]
    | Annotated[Literal["Underflow"], NEEDS_OPERATOR]
)
NodeReason = (
    Annotated[Literal["Connected"], HEALTHY]
    | Annotated[Literal["Booting"], CHANGING]
    | Annotated[Literal["Provisioning", "ProvisionFailed", "NoInventory", "Unheard", "Silent", "Lost"], BLOCKED]
    | Annotated[Literal["AgentFailed", "StaleDatabase", "ForeignDatabase"], NEEDS_OPERATOR]
)
InterruptionReason = (
    Annotated[Literal["Moved", "Cordoned", "Ignored"], HEALTHY]  # not ended, because the instance still exists
    | Annotated[Literal["Draining"], WAITING]
    | Annotated[Literal["NodeGone", "Lapsed", "Withdrawn"], ENDED]
)
DrainReason = (
    Annotated[Literal["Migrating", "Terminating"], WAITING]
    | Annotated[Literal["Waiting"], BLOCKED]
    | Annotated[Literal["Partial", "TerminateFailed"], NEEDS_OPERATOR]  # not ended, because the node stays cordoned
    | Annotated[Literal["Done", "Cancelled"], ENDED]
)
MigrationReason = (
    Annotated[Literal["Pending", "Placing", "Preparing", "StartingTarget", "AwaitingTarget"], WAITING]
    | Annotated[Literal["Cutover", "StoppingSource"], WAITING]
    | Annotated[Literal["Done", "Aborted", "Lost"], ENDED]
)
ReservationReason = (
    Annotated[Literal["Active"], HEALTHY]
    | Annotated[Literal["NotYet", "Queued"], WAITING]
    | Annotated[Literal["NoFit", "Preempting"], BLOCKED]
    | Annotated[Literal["Expired"], ENDED]
)
AlertReason = Annotated[Literal["Watching"], HEALTHY] | Annotated[Literal["Undeliverable"], BLOCKED]
ScheduleReason = Annotated[Literal["Scheduled"], HEALTHY]
WebhookReason = Annotated[Literal["Receiving"], HEALTHY]

DECLARATIONS: Mapping[str, object] = {
    "job": JobReason,
    "bundle": BundleReason,
    "node-service": NodeServiceReason,
    "template": TemplateReason,
    "volume": VolumeReason,
    "edge": EdgeReason,
    "address": AddressReason,
    "route": RouteReason,
    "pool": PoolReason,
    "spare-pool": SparePoolReason,
    "node": NodeReason,
    "interruption": InterruptionReason,
    "drain": DrainReason,
    "migration": MigrationReason,
    "reservation": ReservationReason,
    "alert": AlertReason,
    "schedule": ScheduleReason,
    "webhook": WebhookReason,
}
ReadyReason: TypeAlias = """(
    CommonReason | JobReason | BundleReason | NodeServiceReason | TemplateReason | VolumeReason | EdgeReason
    | AddressReason | RouteReason | PoolReason | SparePoolReason | NodeReason | InterruptionReason | DrainReason
    | MigrationReason | ReservationReason | AlertReason | ScheduleReason | WebhookReason
)"""

# The other conditions. Their status says whether there is a problem, so their reasons have no nature. They may also
# use any Ready reason.

SurvivalReason = Literal[
    "HasCapacity",
    "NoRoom",
    "CannotStart",
    "Braked",
    "RestartLimit",
    "JobsDown",
    "NodeSilent",
    "LaunchFailed",
    "ZoneUnknown",
    "Plugins",
]
# fmt: off
DetailType = Literal[
    "Stalled", "Complete", "Available", "CrashLooping", "Unschedulable", "Moving", "RunOverdue",
    "ResilienceDegraded", "NoStandby", "BackupOverdue", "WritesLost", "Contested", "CertificateFailed", "NoHolder",
    "Schedulable", "Unhealthy", "DevicesUnhealthy", "Interrupted", "ImagesPrefetched", "Retained",
    "CapacityShort", "CatalogDegraded", "ProviderDegraded", "RemediationHeld", "Survives", "Churn",
    "Underflow", "Flapping", "Abortable", "Booked", "Preempted",
]
DetailReason = Literal[
    # jobs and bundles
    "RestartCeiling", "TasksFailed", "TimeLimit", "GangFailed", "DependencyBlocked",
    "Placed", "NoPool", "ProjectLimit", "SpendCeiling", "ProvisionedTooOften",
    "RepeatedExit", "Interrupted", "NotStarted", "NotFinished",
    "PrimaryRunning", "BackupRunning", "NoCopyRunning", "NoStandby", "Ready",
    "SameNode", "SameAz", "SameCloud", "ZoneUnknown", "InterruptiblePrimary", "BackupNotRunning", "Compliant",
    # volumes
    "BackupOverdue", "Restored",
    # routes
    "Failed", "Expiring",
    # nodes
    "Open", "Closed", "Drained", "Dedicated", "Overclaimed", "Unreachable",
    "Healthy", "Unhealthy", "Rejections", "BlackHole", "SpotInterruption", "Rebalance",
    "AllHeld", "PullFailed", "Volumes",
    # pools and spare pools
    "AtMaxNodes", "OutOfStock", "LookupFailed", "NoMatchingTypes", "BadCredentials", "Throttled", "BootTimeout",
    "Recovered", "MassLoss", "NodesBack", "Reclaims", "NoReclaims",
    SurvivalReason,
    "NoElasticTier", "NoAccess", "InvalidShape", "ReplacedTooOften", "Quiet",
    # migrations and reservations
    "BeforePointOfNoReturn", "PastPointOfNoReturn", "Finished", "Guaranteed", "StrongerReservation",
]
# fmt: on
Reason: TypeAlias = "ReadyReason | DetailReason"

UNRECONCILED: Final = "-"
"""The reason that is shown while the status lags behind the spec."""


def rows_of(declaration: object) -> list[tuple[tuple[str, ...], Meaning]]:
    """Return the names and the meaning of each row, in the order of the declaration."""
    rows = (declaration,) if get_origin(declaration) is Annotated else get_args(declaration)
    return [(get_args(names), meaning) for names, meaning in map(get_args, rows)]


def _index(declaration: object) -> dict[str, Meaning]:
    """Map each name to its meaning. One that occurs with both statuses gets its meaning while it is not ready."""
    rows = sorted(rows_of(declaration), key=lambda row: row[1] != HEALTHY)
    return {name: meaning for names, meaning in rows for name in names}


_COMMON = {UNRECONCILED: CHANGING, **_index(CommonReason)}
_MEANINGS = {kind: _COMMON | _index(declaration) for kind, declaration in DECLARATIONS.items()}
_CUSTOM = _COMMON | {name: CHANGING for table in _MEANINGS.values() for name in table if table[name] == CHANGING}
"""A custom kind that borrows a word such as `Starting` gets the same grace period."""


def meaning_of(kind: str, reason: str) -> Meaning:
    """Return the meaning of a Ready reason. An unknown one, from a custom kind or a newer server, counts as blocked."""
    return _MEANINGS.get(kind, _CUSTOM).get(reason, BLOCKED)


def nature_of(kind: str, reason: str) -> Nature:
    """Return the nature of a Ready reason alone. `Health.nature` also considers the status and a stall."""
    return meaning_of(kind, reason).nature


def is_ready_reason(kind: str, reason: str) -> bool:
    """Return the Ready status that goes with a reason, for a kind whose reasons each have only one status."""
    return nature_of(kind, reason) in ("healthy", "ended")


def list_names() -> frozenset[str]:
    """Return every condition type and reason of the built-in kinds."""
    ready = (name for table in _MEANINGS.values() for name in table if name != UNRECONCILED)
    return frozenset((*ready, *get_args(DetailType), *get_args(DetailReason)))
