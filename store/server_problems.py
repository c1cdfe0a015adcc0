"""The problems of the server itself, which has no status: its disk, its database, its clock and its tasks."""

from __future__ import annotations

from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.quantities import format_bytes
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.resources.records.problem import (
    CLOCK_CHANGED,
    DISK_FULL,
    DISK_LOW,
    TASK_FAILING,
    WRITE_FAILED,
    ProblemCondition,
)
from rmctl.store import clock_jumps
from rmctl.store.cluster import servers
from rmctl.store.db import meta
from rmctl.store.db.reserve import MIN_FREE_BYTES
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store

RESERVE_SPENT = f"{meta.CLUSTER_PREFIX}reserve-spent"
FAILING_TASKS = f"{meta.CLUSTER_PREFIX}failing-tasks"
CORRECTED_SECONDS = 60.0


def list_all(tx: Tx, store: Store) -> list[ProblemCondition]:
    """Return the problems, the gravest first."""
    outage = find_outage(store)
    if outage is None:
        return list_stored(tx)
    return [outage, *(problem for problem in list_stored(tx) if problem.reason != DISK_LOW)]


def find_outage(store: Store) -> ProblemCondition | None:
    """Return why this server cannot write, without using the database."""
    outage = store.outage
    if outage is None:
        return None
    stale = f"every status has been out of date since {rfc3339(int(outage.since))}, and no job is restarted or moved"
    if not outage.is_disk_full:
        return _problem(WRITE_FAILED, f"the server cannot write ({outage.error}): {stale}", outage.since)
    if store.server:
        return _problem(DISK_FULL, f"the PostgreSQL server's disk is full: {stale}; free space there", outage.since)
    return _problem(DISK_FULL, f"the server's disk is full: {stale}; free space for {store.address}", outage.since)


def list_stored(tx: Tx) -> list[ProblemCondition]:
    problems = []
    if not tx.server and (spent := meta.find(tx, RESERVE_SPENT)) is not None:
        remedy = f"make {format_bytes(MIN_FREE_BYTES)} available for {spent['database']}"
        message = f"the server's disk has filled up, and it is using its reserve; {remedy}"
        problems.append(_problem(DISK_LOW, message, spent["at"]))
    if failing := _list_failing_tasks(tx):
        errors = "; ".join(
            f'task "{task}" keeps failing on {server["name"]}: {error}'
            for server in failing.values()
            for task, error in server["errors"].items()
        )
        since = min(server["since"] for server in failing.values())
        problems.append(
            _problem(TASK_FAILING, f"{errors}; it is being retried, and the server's log has details", since)
        )
    if (jump := clock_jumps.find_in_doubt(tx)) is not None and not jump.may_be_downtime:
        problems.append(_problem(CLOCK_CHANGED, _describe_jump(jump, is_shared=bool(tx.server)), jump.at))
    return problems


def set_failing_tasks(tx: Tx, server_name: str, errors: dict[str, str]) -> None:
    """Replace this server's list. `errors` has the latest error of each task."""
    before = _list_failing_tasks(tx)
    after = {server: entry for server, entry in before.items() if server != tx.server}
    if errors:
        since = before[tx.server]["since"] if tx.server in before else tx.now
        after[tx.server] = {"name": server_name, "since": since, "errors": errors}
    if after != before:
        meta.put(tx, FAILING_TASKS, after)


def _list_failing_tasks(tx: Tx) -> dict[str, Document]:
    """Return the entries of the running servers, by their IDs."""
    stored = meta.find(tx, FAILING_TASKS)
    if not stored:
        return {}
    running = {tx.server, *(server.id for server in servers.list_live(tx))}
    return {server: entry for server, entry in stored.items() if server in running}


def describe_gap(tx: Tx) -> str | None:
    """Describe a start long after the previous server was last seen. It is usually downtime, so it is no problem."""
    jump = clock_jumps.find_in_doubt(tx)
    if jump is None or not jump.may_be_downtime:
        return None
    return (
        f"the server was down for about {format_duration(round(jump.seconds))}, or its clock is ahead; "
        f"nothing is deleted for its age before {rfc3339(int(jump.doubted_until))}"
    )


def is_reserve_spent(tx: Tx) -> bool:
    return meta.find(tx, RESERVE_SPENT) is not None


def record_spent_reserve(tx: Tx, database: str) -> None:
    meta.put(tx, RESERVE_SPENT, {"at": tx.now, "database": database})


def clear_spent_reserve(tx: Tx) -> None:
    meta.remove(tx, RESERVE_SPENT)


def _describe_jump(jump: ClockJump, *, is_shared: bool) -> str:
    owner, until = "PostgreSQL server" if is_shared else "server", rfc3339(int(jump.doubted_until))
    jumped = f"the {owner}'s clock jumped forward by {format_duration(round(jump.seconds))}"
    if jump.lead_seconds < CORRECTED_SECONDS:
        return f"{jumped}, and was set back; check for work that has ended early. This is reported until {until}"
    return f"{jumped}; if it is wrong, correct it before it shows {until}, when protections and retention follow it"


def _problem(reason: str, message: str, since: float) -> ProblemCondition:
    return ProblemCondition(Ref("server", "server"), f"server/{reason}", reason, reason, message, since, {})
