"""Every cause for which an instance is disrupted, the rules that it waives, and what its stop waits for.

`docs/tools/disruption_table.py` generates the manual's table from these declarations.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple, get_args

from rmctl.resources.kinds.job import DisruptionCause

Rule = Literal["RunningToCompletion", "Protected", "NodeSilent", "UpdateBlocked", "Busy", "LastReady", "Active"]
"""In the order in which they are checked."""
Cause = Literal[
    "update",
    "ownerRestart",
    "move",
    "scheduledBackup",
    "reload",
    "backup",
    "volumeMove",
    "plannedSwitch",
    "stoppedJob",
    "newSchedule",
    "addresses",
    "jobRestart",
    "colocation",
    "preemption",
    "scaleToZero",
    "stop",
    "endTime",
    "scaleDown",
    "deletion",
    "eviction",
    "nextRun",
    "gang",
    "demotion",
    "volumeData",
    "notRunning",
]
Circumstance = Literal[
    "nodeService", "condemned", "overlap", "allAtOnce", "switchOnly", "keptSpec", "forced", "nearDeadline", "committed"
]

NO_RULES: frozenset[Rule] = frozenset()
ALL_RULES: frozenset[Rule] = frozenset(get_args(Rule))
PEER_RULES: frozenset[Rule] = frozenset({"Busy", "LastReady", "Active"})


class CauseTerms(NamedTuple):
    stored_as: DisruptionCause
    """The value in `status.disruption.cause` and `status.deferred.cause`."""
    waives: frozenset[Rule]
    description: str
    drains: bool = False
    """Whether SIGTERM waits for open requests. Any other cause also ends a wait that is in progress."""
    is_ordered: bool = True
    """Whether the stop waits for the replica's jobs that depend on this one, if they are stopping too."""
    warns: bool = True
    """Whether the stop begins with the job's `warning`."""


class CircumstanceTerms(NamedTuple):
    waives: frozenset[Rule]
    """In addition to the rules that the cause waives."""
    description: str


CAUSES: Mapping[Cause, CauseTerms] = {
    "update": CauseTerms("update", NO_RULES, "an update", drains=True),
    "ownerRestart": CauseTerms("restart", NO_RULES, "`rmctl restart BUNDLE`", drains=True),
    "move": CauseTerms("move", NO_RULES, "a drain, a migration, an action of the planner", drains=True),
    "scheduledBackup": CauseTerms("restart", NO_RULES, "a scheduled backup that stops the job", drains=True),
    "reload": CauseTerms("reload", frozenset({"Active"}), "a reload"),
    "backup": CauseTerms(
        "restart", frozenset({"LastReady"}), "`rmctl volume backup`, if it stops the job", drains=True
    ),
    "volumeMove": CauseTerms("restart", frozenset({"LastReady"}), "a volume move", drains=True),
    "plannedSwitch": CauseTerms(
        "restart", PEER_RULES | {"UpdateBlocked"}, "a planned switch, for the other jobs of the active replica"
    ),
    "stoppedJob": CauseTerms("move", PEER_RULES | {"UpdateBlocked"}, "a drain, after `rmctl stop`", drains=True),
    "newSchedule": CauseTerms(
        "update", PEER_RULES | {"UpdateBlocked"}, "an update of a cron job, or one that adds a `schedule`", drains=True
    ),
    # The peers may be down because they have the old address too. A switch would change addresses again, so two
    # bundles that refer to each other would never stop switching.
    "addresses": CauseTerms(
        "addresses", frozenset({"Protected", "LastReady", "Active"}), "a change of addresses", drains=True
    ),
    "jobRestart": CauseTerms("restart", PEER_RULES | {"Protected"}, "`rmctl restart JOB`", drains=True),
    "colocation": CauseTerms(
        "restart", PEER_RULES | {"Protected"}, "joining a co-located job that had to leave the node", drains=True
    ),
    "preemption": CauseTerms(
        "eviction",
        PEER_RULES | {"RunningToCompletion", "UpdateBlocked"},
        "preemption of a preemptible job",
        is_ordered=False,
    ),
    "scaleToZero": CauseTerms(
        "stop", PEER_RULES | {"UpdateBlocked"}, "`count: 0`, for the entry's first job", drains=True
    ),
    "stop": CauseTerms(
        "stop", ALL_RULES, "`rmctl stop --now`, a cancellation, a requeue, `rmctl restart --all`", warns=False
    ),
    "endTime": CauseTerms("stop", ALL_RULES, "`endDateTime`", is_ordered=False),
    "scaleDown": CauseTerms(
        "deletion", ALL_RULES, "a lower `count`, the removal of an entry, after any protection", drains=True
    ),
    "deletion": CauseTerms("deletion", ALL_RULES, "a deletion", warns=False),
    "eviction": CauseTerms(
        "eviction",
        ALL_RULES,
        "`rmctl evict`, a forced drain that has timed out, a forced migration of a run, the end of a reservation",
        is_ordered=False,
    ),
    "nextRun": CauseTerms("schedule", ALL_RULES, "a cron job's next run, with `overlap: replace`", is_ordered=False),
    "gang": CauseTerms("restart", ALL_RULES, "a restart of the job's gang", is_ordered=False, warns=False),
    # The switch has passed the gate or could not wait, and clients cannot reconnect until the job has closed.
    "demotion": CauseTerms(
        "restart",
        ALL_RULES - {"UpdateBlocked"},
        "`onDemotion: restart`, once the bundle has switched",
        is_ordered=False,
        warns=False,
    ),
    "volumeData": CauseTerms(
        "restart", ALL_RULES, "a volume's restore, import, reset or adoption, an unclaimed copy", drains=True
    ),
    "notRunning": CauseTerms(
        "restart",
        ALL_RULES,
        "giving up an instance that has not started, has exited, or has rejected its tasks",
        is_ordered=False,
        warns=False,
    ),
}

CIRCUMSTANCES: Mapping[Circumstance, CircumstanceTerms] = {
    "nodeService": CircumstanceTerms(frozenset({"LastReady"}), "the job belongs to a node service"),
    "condemned": CircumstanceTerms(
        frozenset({"LastReady"}), "an update replaces a version that has failed clearly more requests"
    ),
    "overlap": CircumstanceTerms(frozenset({"LastReady", "Active"}), "the strategy is `overlap` or `handover`"),
    "allAtOnce": CircumstanceTerms(PEER_RULES, "`allAtOnce`, for an update, restart, reload or change of addresses"),
    "switchOnly": CircumstanceTerms(
        frozenset({"UpdateBlocked"}), "a drain only switches to the standby, and stops nothing yet"
    ),
    "keptSpec": CircumstanceTerms(
        frozenset({"UpdateBlocked"}),
        "a job with a kept spec is disrupted by a change of addresses, by a backup during a halt, "
        "or by a volume move while its update does not fit",
    ),
    "forced": CircumstanceTerms(
        frozenset({"Protected", "UpdateBlocked", "LastReady", "Active"}), "`--force`, an interruption"
    ),
    "nearDeadline": CircumstanceTerms(
        PEER_RULES | {"Protected", "UpdateBlocked"},
        "a forced drain or an interruption is in the last third of its timeout",
    ),
    "committed": CircumstanceTerms(ALL_RULES, "the move was already allowed, or a co-located job has already left"),
}

ABRUPT: frozenset[Cause] = frozenset({"stop", "deletion"})
"""The causes that also end the wait after a warning that another cause has sent."""
NEW_VERSION: frozenset[Cause] = frozenset({"update", "ownerRestart", "reload"})
"""The causes that apply a released version, and that a halt therefore holds."""
ROLLED_OUT: frozenset[Cause] = frozenset({"update", "ownerRestart", "reload", "addresses"})
"""The causes to which `update.strategy` applies."""
INCIDENTAL: frozenset[Cause] = frozenset({"move", "volumeMove", "backup", "scheduledBackup"})
"""The causes that stop a job only to start it again unchanged."""
