"""The servers that belong to the fleet, and what each is configured for.

A lease ends with its process. A server stays on the roster until it starts again or an operator removes it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Literal

from rmctl.resources.names import Ref
from rmctl.resources.records.problem import ProblemCondition
from rmctl.store.cluster import servers
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

MEMBERS = f"{meta.CLUSTER_PREFIX}member/"
DEPENDENT_NODES = f"{meta.CLUSTER_PREFIX}dependent/"
PROVIDER_FILES = "providerFiles"
"""The meta key of the provider files in the settings of the server that started last."""
LOST = "Lost"
BACKUP, MAIL, AWS = "backup", "mail", "aws"
"""A duty is named after the settings table that a server needs for it."""
PROVIDER_TABLES = "providers."
State = Literal["running", "lost", "stopped"]


@dataclass(frozen=True)
class ClusterMember:
    """The latest run of a server. `id` is that of its lease. Times are Unix seconds on the database clock."""

    id: str
    name: str
    home: str
    """The host and data directory, which tell servers of the same name apart."""
    version: str
    started_at: float
    address: str = ""
    duties: Sequence[str] = ()
    settings: Mapping[str, str] = field(default_factory=dict)
    """A keyed digest of each fleet-wide setting that differs from its default."""
    regions: Mapping[str, str] = field(default_factory=dict)
    """The default region of each cloud that the server has access to."""
    agent_address: str = ""
    """The address that its instances connect to."""
    unreachable: Mapping[str, str] = field(default_factory=dict)
    """Why the server cannot reach other servers, by their ID."""
    authority: str = ""
    """The digest of the CA certificate that it loaded when it started. Empty if it has no TLS listener."""
    clock_skew_seconds: int = 0
    """How far its machine's clock is ahead of the database's. 0 if the difference is small."""
    state: State = "running"
    ended_at: float = 0.0
    """When it stopped or was declared lost."""


def list_all(tx: Tx) -> tuple[ClusterMember, ...]:
    """Return the members, oldest first. A store that is not shared has none."""
    if not tx.server:
        return ()
    members = (ClusterMember(**stored) for stored in meta.list_by_prefix(tx, MEMBERS).values())
    return tuple(sorted(members, key=lambda member: (member.started_at, member.id)))


def list_running(tx: Tx) -> tuple[ClusterMember, ...]:
    return tuple(member for member in list_all(tx) if member.state == "running")


def list_lost(tx: Tx) -> tuple[ClusterMember, ...]:
    return tuple(member for member in list_all(tx) if member.state == "lost")


def has_duty(tx: Tx, duty: str) -> bool:
    """Return True if this is the oldest running server that is configured for the duty, or the store is not shared."""
    return not tx.server or [member.id for member in list_running(tx) if duty in member.duties][:1] == [tx.server]


def is_configured(tx: Tx, duty: str) -> bool:
    """Return True if any member is configured for the duty, even one that is not running."""
    return any(duty in member.duties for member in list_all(tx))


def record_provider_files(tx: Tx, names: Sequence[str]) -> None:
    if list(names) != (meta.find(tx, PROVIDER_FILES) or []):
        meta.put(tx, PROVIDER_FILES, list(names))


def list_provider_files(tx: Tx) -> list[str]:
    """Return the names of the provider files that any server has, even one that is not running."""
    duties = (duty for member in list_all(tx) for duty in member.duties if duty.startswith(PROVIDER_TABLES))
    return sorted({*(meta.find(tx, PROVIDER_FILES) or ()), *(duty.removeprefix(PROVIDER_TABLES) for duty in duties)})


def enroll(tx: Tx, own: ClusterMember) -> None:
    """Add a server that has started, in place of its previous run, or else of an absent server of the same name."""
    namesakes = [member for member in list_all(tx) if member.name == own.name and member.id != own.id]
    previous = [member for member in namesakes if member.home == own.home]
    for member in previous or [member for member in namesakes if member.state != "running"][:1]:
        remove(tx, member)
    _put(tx, own)


def refresh(tx: Tx, own: ClusterMember | None) -> tuple[ClusterMember, ...]:
    """Store this server's entry, mark the members without a lease as lost, and return all members."""
    leased = {server.id for server in servers.list_live(tx)}
    members = {member.id: member for member in list_all(tx)}
    changes = [
        replace(member, state="lost", ended_at=tx.now)
        for member in members.values()
        if member.state == "running" and member.id not in leased
    ]
    if own is not None and own != members.get(own.id):
        changes.append(own)
    for member in changes:
        _put(tx, member)
    return list_all(tx) if changes else tuple(members.values())


def mark_stopped(tx: Tx, own: ClusterMember) -> None:
    _put(tx, replace(own, state="stopped", ended_at=tx.now, unreachable={}))


def remove(tx: Tx, member: ClusterMember) -> None:
    meta.remove(tx, MEMBERS + member.id)


def _put(tx: Tx, member: ClusterMember) -> None:
    meta.put(tx, MEMBERS + member.id, asdict(member))


def list_problems(tx: Tx) -> list[ProblemCondition]:
    members = list_all(tx)
    return [
        ProblemCondition(
            Ref("server", lost.name), lost.id, "Ready", LOST, describe_absence(lost, members), lost.ended_at, {}
        )
        for lost in members
        if lost.state == "lost"
    ]


def describe_absence(absent: ClusterMember, members: Iterable[ClusterMember]) -> str:
    """Say what a lost or stopped server leaves undone, in words that follow its name."""
    running = [member for member in members if member.state == "running"]
    cause = "is lost: it has stopped renewing its lease" if absent.state == "lost" else "was stopped"
    parts = [cause, "1 server is running" if len(running) == 1 else f"{len(running)} servers are running"]
    if undone := [duty for duty in absent.duties if not any(duty in member.duties for member in running)]:
        parts.append(f"no running server has {' or '.join(f'[{duty}]' for duty in undone)} settings")
    return "; ".join(parts)


def set_dependent(tx: Tx, node: str, *, is_dependent: bool) -> None:
    """Record whether a node's agent can reach only one of several running servers."""
    if is_dependent:
        meta.put(tx, DEPENDENT_NODES + node, value=True)
    else:
        meta.remove(tx, DEPENDENT_NODES + node)


def list_dependent(tx: Tx) -> list[str]:
    return [key.removeprefix(DEPENDENT_NODES) for key in meta.list_by_prefix(tx, DEPENDENT_NODES)]
