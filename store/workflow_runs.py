"""Workflow runs: requested once for each key, started by a scheduler, and finished by a completion."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

from sqlalchemy import delete, func, insert, select, update

from rmctl.resources.canonical_json import canonical
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.resources.records.workflow_run import ACTIVE, FINAL, Completion, RunRecord, RunRequest, RunState
from rmctl.resources.resource import Resource
from rmctl.store import events, pauses, queue, resources
from rmctl.store.db.tables import resources as resources_table
from rmctl.store.db.tables import servers, workflow_steps
from rmctl.store.db.tables import workflow_runs as table
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import shortened
from rmctl.store.errors import EffectMismatch
from rmctl.store.notifications import RunCancelled, RunDue

LISTED = 1000


def ensure(tx: Tx, owner: Resource[Any, Any], request: RunRequest) -> RunRecord:
    """Return the newest attempt of a request. Creates one if there is none, or if the last one was interrupted.

    A new attempt continues where the interrupted one stopped. Schedulers are notified after the commit. Raises
    EffectMismatch if the key belongs to another workflow or input.
    """
    found = find(tx, owner.uid, request.key)
    if found is not None and (found.workflow, found.fingerprint) != (request.workflow, request.fingerprint):
        stored, asked = ({"workflow": one.workflow, "input": one.input} for one in (found, request))
        raise EffectMismatch(request.key, stored, asked)
    if found is not None and found.state != "interrupted":
        return found
    if found is not None:
        return create_attempt(tx, found, found.attempt + 1)
    made = RunRecord(
        run_id=tx.new_uuid(),
        uid=owner.uid,
        key=request.key,
        attempt=1,
        owner=owner.ref,
        workflow=request.workflow,
        fingerprint=request.fingerprint,
        input=request.input,
        state="pending",
        epoch=0,
        created_at=tx.now,
    )
    put(tx, made)
    return made


def create_attempt(tx: Tx, run: RunRecord, attempt: int) -> RunRecord:
    """Create another attempt that reuses the steps of a finished run.

    It takes over all steps of an interrupted run. Of any other run it copies the completed steps, and those whose
    outcome a person must decide; failed steps run again.
    """
    made = replace(
        run,
        run_id=tx.new_uuid(),
        attempt=attempt,
        state="pending",
        epoch=0,
        result=None,
        error=None,
        waits_for=None,
        created_at=tx.now,
        completed_at=None,
        forked_from=run.run_id,
    )
    put(tx, made)
    steps = workflow_steps.c
    if run.state == "interrupted":
        tx.write(update(workflow_steps).where(steps.run_id == run.run_id).values(run_id=made.run_id))
        return made
    uncertain = (steps.state == "started") & (steps.manual == 1)
    statement = select(workflow_steps).where(steps.run_id == run.run_id, (steps.state == "done") | uncertain)
    rows = [{**row._mapping, "run_id": made.run_id} for row in tx.execute(statement)]
    if rows:
        tx.write(insert(workflow_steps), rows)
    return made


def lineage(tx: Tx, run: RunRecord) -> tuple[tuple[str, ...], RunRecord | None]:
    """The ids of a run and of the interrupted attempts before it, and the run that the first was forked from."""
    ids = [run.run_id]
    before = _predecessor(tx, run)
    while before is not None and before.state == "interrupted":
        ids.append(before.run_id)
        before = _predecessor(tx, before)
    return tuple(ids), before


def _predecessor(tx: Tx, run: RunRecord) -> RunRecord | None:
    return None if run.forked_from is None else by_id(tx, run.forked_from)


def put(tx: Tx, made: RunRecord) -> None:
    """Store a new attempt and notify schedulers."""
    tx.write(
        insert(table).values(
            run_id=made.run_id,
            uid=made.uid,
            request_key=made.key,
            attempt=made.attempt,
            owner_kind=made.owner.kind,
            owner_project=made.owner.project,
            owner_name=made.owner.name,
            workflow=made.workflow,
            fingerprint=made.fingerprint,
            input=canonical(made.input),
            state=made.state,
            epoch=made.epoch,
            created_at=made.created_at,
            engine=made.engine,
            forked_from=made.forked_from,
        )
    )
    words = f"{made.workflow} {made.key}: attempt {made.attempt}, run {made.run_id}"
    events.add(tx, made.owner, made.uid, Event("WorkflowRequested", words))
    tx.notify(RunDue(made.run_id))


def find(tx: Tx, uid: str, key: str) -> RunRecord | None:
    """The newest attempt of a request."""
    statement = select(table).where(table.c.uid == uid, table.c.request_key == key).order_by(table.c.attempt.desc())
    row = tx.execute(statement.limit(1)).first()
    return None if row is None else _record(row)


def by_id(tx: Tx, run_id: str) -> RunRecord | None:
    row = tx.execute(select(table).where(table.c.run_id == run_id)).first()
    return None if row is None else _record(row)


def list_of(tx: Tx, uid: str) -> tuple[RunRecord, ...]:
    """The runs of a resource, oldest first."""
    statement = (
        select(table).where(table.c.uid == uid).order_by(table.c.created_at, table.c.request_key, table.c.attempt)
    )
    return tuple(map(_record, tx.execute(statement)))


def active_keys(tx: Tx, uid: str) -> list[str]:
    """The request keys of a resource's runs that have not ended."""
    active = table.c.state.in_(sorted(ACTIVE))
    statement = select(table.c.request_key).where(table.c.uid == uid, active).order_by(table.c.request_key)
    return [row.request_key for row in tx.execute(statement)]


def list_all(
    tx: Tx, *, project: str = "", begins: str = "", limit: int = LISTED, projects: Collection[str] | None = None
) -> tuple[tuple[RunRecord, ...], int]:
    """Up to `limit` runs, newest first, and the number of those left out. Finished runs are left out first.

    `begins` is a prefix of their ids. With `projects`, only runs in these projects count.
    """
    matching = table.c.run_id.startswith(begins, autoescape=True)
    if project:
        matching &= table.c.owner_project == project
    if projects is not None:
        matching &= table.c.owner_project.in_(sorted(projects))
    finished = table.c.state.in_(sorted(FINAL))
    statement = select(table).where(matching).order_by(finished, table.c.created_at.desc(), table.c.run_id).limit(limit)
    found = sorted(map(_record, tx.execute(statement)), key=lambda run: run.created_at, reverse=True)
    count = int(tx.execute(select(func.count()).select_from(table).where(matching)).scalar_one())
    return tuple(found), count - len(found)


def count(tx: Tx, state: RunState) -> int:
    return int(tx.execute(select(func.count()).select_from(table).where(table.c.state == state)).scalar_one())


def due(tx: Tx) -> tuple[str, ...]:
    """The ids of runs that a scheduler has to start or continue."""
    statement = select(table.c.run_id).where(table.c.state.in_(("pending", "running"))).order_by(table.c.created_at)
    return tuple(row.run_id for row in tx.execute(statement))


def complete(tx: Tx, said: Completion) -> str | None:
    """Finish a run and wake its owner. Returns None, or the reason why the completion is ignored.

    A completion has to name the request, the run and the attempt, and never overwrites a final state. No claim is
    needed. Ignored completions are recorded as events.
    """
    run = by_id(tx, said.run_id)
    if run is None:
        return "no such run"
    refused = _refused(tx, run, said)
    if refused is not None:
        words = f"{said.key}: run {said.run_id} reported {said.state}: {refused}"
        events.add(tx, run.owner, said.uid, Event("WorkflowCompletionIgnored", words, "Warning"))
        return refused
    error = None if said.error is None else shortened(said.error)
    result = None if said.result is None else canonical(said.result)
    change(tx, run, state=said.state, result=result, error=error, completed_at=tx.now, waits_for=None)
    return None


def _refused(tx: Tx, run: RunRecord, completion: Completion) -> str | None:
    if (run.uid, run.key, run.attempt) != (completion.uid, completion.key, completion.attempt):
        return "it is for another request or attempt"
    newest = find(tx, run.uid, run.key)
    if newest is not None and newest.run_id != run.run_id:
        return f"attempt {newest.attempt} has replaced it"
    if run.state not in ACTIVE:
        same = (run.state, run.result, run.error) == (completion.state, completion.result, completion.error)
        return "it has been reported already" if same else f"the run is already {run.state}"
    return None


def change(tx: Tx, run: RunRecord, **values: Any) -> None:
    """Change an active run, record a new state as an event, and wake the owner."""
    tx.write(update(table).where(table.c.run_id == run.run_id, table.c.state.in_(sorted(ACTIVE))).values(**values))
    state = values.get("state", run.state)
    if state != run.state:
        why = values.get("error") or values.get("waits_for")
        words = f"{run.workflow} {run.key}: {state}" + (f", {why}" if why else "")
        severity = "Warning" if state in ("failed", "interrupted", "waiting") else "Normal"
        events.add(tx, run.owner, run.uid, Event("WorkflowStateChanged", words, severity))  # type: ignore[arg-type]
    if state == "pending":
        tx.notify(RunDue(run.run_id))
    owner = resources.by_uid(tx, run.uid)
    if owner is not None and state != "running":
        queue.enqueue(tx, owner.ref)


def begin(tx: Tx, run_id: str, engine: str, *, new: bool = True) -> RunRecord | None:
    """Mark a run as running in a new process, which gets the next epoch.

    Returns None for a run that is not due or belongs to another engine or server, and while effects are held. With
    `new=False` also for a run that no engine has started yet.
    """
    run = by_id(tx, run_id)
    if run is None or run.state not in ("pending", "running") or pauses.find_hold(tx) is not None:
        return None
    if run.engine != engine and not (new and run.engine is None):
        return None
    values = {"state": "running", "epoch": run.epoch + 1, "engine": engine, "error": None}
    other = select(servers.c.id).where(servers.c.id == table.c.server, servers.c.id != tx.server)
    free = (table.c.state == "pending") | ~other.exists()
    if not tx.write(update(table).where(table.c.run_id == run_id, free).values(server=tx.server, **values)).rowcount:
        return None
    return replace(run, **values)  # type: ignore[arg-type]


def release_of(tx: Tx, server: str) -> None:
    """Leave the runs of a server whose lease is over to the others."""
    its = (table.c.state == "running", table.c.server == server)
    for run_id in tx.execute(select(table.c.run_id).where(*its).order_by(table.c.created_at)).scalars().all():
        tx.notify(RunDue(run_id))
    tx.write(update(table).where(*its).values(server=None))


def has_moved(tx: Tx, run: RunRecord) -> bool:
    """Whether another server has taken a run since this one began it."""
    owner = tx.execute(select(table.c.server).where(table.c.run_id == run.run_id)).scalar_one_or_none()
    return owner not in (None, tx.server)


def record_obstacle(tx: Tx, run_id: str, why: str) -> None:
    """Record why a due run cannot continue, and wake its owner."""
    run = by_id(tx, run_id)
    if run is not None and run.state in ("pending", "running") and run.error != shortened(why):
        tx.write(update(table).where(table.c.run_id == run_id).values(error=shortened(why)))
        owner = resources.by_uid(tx, run.uid)
        if owner is not None:
            queue.enqueue(tx, owner.ref)


def unknown_ids(tx: Tx, run_ids: Sequence[str]) -> tuple[str, ...]:
    """Those of the ids that have no run."""
    statement = select(table.c.run_id).where(table.c.run_id.in_(run_ids))
    known = {row.run_id for row in tx.execute(statement)}
    return tuple(run_id for run_id in run_ids if run_id not in known)


def cancel(tx: Tx, run: RunRecord, why: str) -> None:
    """Fail an active run, and record the steps whose outcome is unknown as an event."""
    change(tx, run, state="failed", error=f"cancelled: {why}", completed_at=tx.now, waits_for=None)
    tx.notify(RunCancelled(run.run_id))
    steps = workflow_steps.c
    statement = select(steps.name).where(steps.run_id == run.run_id, steps.state == "started", steps.manual == 1)
    uncertain = [row.name for row in tx.execute(statement.order_by(steps.name))]
    if uncertain:
        words = f"{run.workflow} {run.key}: unknown whether these steps have happened: {', '.join(uncertain)}"
        events.add(tx, run.owner, run.uid, Event("WorkflowUncertain", words, "Warning"))


def drop_old(tx: Tx, before: float, most: int) -> int:
    """Delete up to `most` finished runs of deleted owners. Returns their number."""
    owner = select(resources_table.c.uid).where(resources_table.c.uid == table.c.uid).exists()
    statement = select(table.c.run_id).where(table.c.completed_at < before, ~owner).limit(most)
    old = [row.run_id for row in tx.execute(statement)]
    for each in (workflow_steps, table):
        tx.write(delete(each).where(each.c.run_id.in_(old)))
    return len(old)


def _record(row: Any) -> RunRecord:
    return RunRecord(
        run_id=row.run_id,
        uid=row.uid,
        key=row.request_key,
        attempt=row.attempt,
        owner=Ref(row.owner_kind, row.owner_name, row.owner_project),
        workflow=row.workflow,
        fingerprint=row.fingerprint,
        input=json.loads(row.input),
        state=row.state,
        epoch=row.epoch,
        created_at=row.created_at,
        result=None if row.result is None else json.loads(row.result),
        error=row.error,
        waits_for=row.waits_for,
        completed_at=row.completed_at,
        engine=row.engine,
        forked_from=row.forked_from,
    )
