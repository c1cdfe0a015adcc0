"""`GET …/why`: the cause of a resource's state, the evidence, and the next steps."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages, summary
from rmctl.api.http.explain import history, machines, moves, next_steps, permits, releasing, termination, visibility
from rmctl.api.http.large_applies import turn_notice
from rmctl.api.http.resources.endpoints import ROOT, ref_of
from rmctl.api.http.resources.logs import select_tail
from rmctl.api.http.server_pause import RESUME, pause_notice
from rmctl.api.http.services import DrainPlanner, Explanation, Services
from rmctl.api.http.summary import counted
from rmctl.api.http.threads import Threads
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_age, format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.alert import Alert
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.job import Job, Run
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.spare_pool import SparePool
from rmctl.resources.names import job_key, shown
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.event import CHRONICLE
from rmctl.resources.records.exits import signal_name
from rmctl.resources.records.messages import on_one_line, shortened
from rmctl.resources.resource import Resource
from rmctl.resources.wire import to_wire
from rmctl.store import effects, events, nodes, resources
from rmctl.store.capacity import ledger, windows
from rmctl.store.db.transaction import Tx

Stored = Resource[Any, Any]
Row = Sequence[str] | str
LAST_LINES = 5
"""Lines shown of the last instance's output."""
EVENTS = 5
LAST_RUNS = 5
MOST_NODES = 20
"""Jobs of a node service that are listed."""
BACKOFFS = "Avoided after failed launches"
UNITS = {"memory": " MiB"}


class Section(NamedTuple):
    """`rows` are rows of cells, or lines of text."""

    title: str
    rows: tuple[Row, ...]


class Reasons(NamedTuple):
    """`sentence` is also the first line of `describe` and of the web page; `steps` are commands to try next."""

    sentence: str
    sections: tuple[Section, ...]
    steps: tuple[str, ...]

    def for_limited_caller(self) -> Reasons:
        sections = (Section(title, tuple(map(visibility.visible_row, rows))) for title, rows in self.sections)
        return Reasons(self.sentence, tuple(sections), tuple(dict.fromkeys(map(visibility.permitted_step, self.steps))))


Findings = tuple[list[Section], tuple[str, ...]]
"""The sections that are special to a kind, and the commands to try next."""


def why(tx: Tx, resource: Stored, explanation: Explanation | None, known: Findings | None = None) -> Reasons:
    """`explanation` is the placer's, for a pending job. A caller that has the findings passes them as `known`."""
    evidence, steps = known or BY_KIND.get(resource.ref.kind, _other)(tx, resource)
    if explanation is not None and explanation.command and next_steps.has_no_place(resource):
        steps = steps if machines.refused_for(tx, resource) else (explanation.command,)
    waiting = _waiting(explanation, helps=not next_steps.has_no_program(resource)) if explanation is not None else ()
    line = summary.sentence(to_wire(resource), now=tx.now)
    if isinstance(resource, Node):
        line = termination.failure(tx, resource) or line
    news = "" if explanation is None or explanation.sentence.rstrip(".") in line else explanation.sentence
    planned = [Section("Planned just now", (news,))] if news else []
    sections = [
        *planned,
        *waiting,
        *evidence,
        _conditions(resource, line),
        *_open_effects(tx, resource),
        *_recent(tx, resource),
    ]
    if turn := turn_notice(tx, resource.ref):
        line, steps = f"{turn}.", (f"rmctl reconcile {resource.ref}",)
    pause = pause_notice(tx)
    if pause:
        line, steps = f"{line.rstrip('.')}. {pause}", (RESUME, *steps)
    return Reasons(line, tuple(s for s in sections if s.rows), steps)


def _waiting(explanation: Explanation, *, helps: bool) -> tuple[Section, ...]:
    """`helps` is whether the job waits for capacity."""
    would = tuple(f"{number}. {text}" for number, text in enumerate(explanation.would_fit if helps else (), 1))
    return (
        Section("Why each node was refused", tuple(explanation.nodes)),
        Section("Would fit if", would),
    )


def _job(tx: Tx, job: Job) -> tuple[list[Section], tuple[str, ...]]:
    exited = [instance for instance in nodes.list_instances(tx, uid=job.uid) if not instance.alive]
    migration = moves.find_migration(tx, job)
    leaving = [Section("Has to leave its node because of", moves.has_to_leave(tx, job))]
    sections = leaving if migration is None else _move(tx, migration)
    sections += [Section("Deferred", permits.deferral_rows(job)), Section("Permits", permits.around(tx, job))]
    sections += _launch(tx, job)
    if job.status.schedule is not None:
        sections += [Section("Last runs", tuple(map(_run, job.status.schedule.runs[:LAST_RUNS])))]
    if exited:
        newest_first = sorted(exited, key=lambda instance: -instance.at)
        sections += [Section("Exits", tuple(map(exit_cells, newest_first))), _last_output(tx, job)]
    if job.status.node and (ready := conditions.find(job.status.conditions, "Ready")) and ready.status == "True":
        sections += [
            Section("How it got here", history.steps(tx, job)),
            Section("Why this node", history.choice(tx, job)),
        ]
    steps = next_steps.of_job(tx, job) if migration is None else moves.migration_steps(migration)
    return sections, permits.next_steps(tx, job) or steps


def _launch(tx: Tx, job: Job) -> list[Section]:
    """The instance that the job, its move or its update is waiting for, and the launches that have failed."""
    awaited = machines.awaited(tx, job)
    if awaited is not None:
        sections = _machine(tx, awaited)
    elif next_steps.has_no_place(job) or moves.lacks_target(job):
        sections = [Section(*machines.console(tx, job.spec.pool))]
    else:
        return []
    return [*sections, Section(BACKOFFS, machines.refused_for(tx, job))]


def _machine(tx: Tx, node: Node) -> list[Section]:
    return [
        Section("Machine", machines.steps(tx, node)),
        Section("If it does not join", machines.deadlines(tx, node)),
        Section(*machines.console(tx, node.spec.pool, node)),
    ]


def _move(tx: Tx, migration: Migration) -> list[Section]:
    view = moves.view_of(migration)
    because = Section("Moves because", moves.causes(tx, migration, migration.status.source_node))
    if view is None:
        return [because]
    return [
        because,
        Section("Phases of the move", moves.phase_rows(view, tx.now)),
        Section(
            "If this phase does not end in time", moves.at_deadline(view, tx.now, moves.eviction_at(tx, view.source))
        ),
    ]


def _migration(tx: Tx, migration: Migration) -> tuple[list[Section], tuple[str, ...]]:
    job = moves.find_job(tx, migration)
    steps = moves.migration_steps(migration)
    if job is None:
        return _move(tx, migration), steps
    ended = moves.failed_target(tx, migration, job)
    output = (
        [] if ended is None else [Section("New instance", (exit_cells(ended),)), _last_output(tx, job, ended.attempt)]
    )
    launch = [] if migration.status.over else _launch(tx, job)
    return [Section("Job", (_child(job),)), *_move(tx, migration), *launch, *output], steps


def _drain(tx: Tx, drain: Drain) -> tuple[list[Section], tuple[str, ...]]:
    return [Section("Jobs", moves.drained_jobs(drain))], moves.drain_steps(tx, drain)


def _interruption(tx: Tx, interruption: Interruption) -> tuple[list[Section], tuple[str, ...]]:
    node, status = interruption.spec.node, interruption.status
    sections = [
        Section("Drain", moves.drain_rows(tx, node)),
        Section("Moved in time", tuple(f"job/{job}" for job in status.moved_jobs)),
        Section("Lost with the machine", tuple(f"job/{job}" for job in status.lost_jobs)),
    ]
    return sections, (f"rmctl why node/{node}" if moves.is_over(interruption) else f"rmctl get drain/{node} -w",)


def _bundle(tx: Tx, bundle: Stored) -> tuple[list[Section], tuple[str, ...]]:
    jobs = [child for child in resources.children(tx, bundle.uid) if child.ref.kind == "job"]
    rows = tuple(map(_child, jobs))
    waiting = next((job for job, row in zip(jobs, rows, strict=True) if row[1] != "True"), None)
    broken = bundle.status.broken
    steps = (f"rmctl restart {bundle.ref}",) if broken else (f"rmctl why {waiting.ref}",) if waiting else ()
    return [Section("Jobs", rows), Section("Permits", permits.rows(jobs, tx.now))], steps or (
        f"rmctl describe {bundle.ref}",
    )


def _node_service(tx: Tx, service: Stored) -> tuple[list[Section], tuple[str, ...]]:
    """The nodes without a ready job come first."""
    jobs = [job for job in resources.children(tx, service.uid) if isinstance(job, Job)]
    rows = sorted(map(_child, jobs), key=lambda row: row[1] == "True")
    more = [(f"and {len(rows) - MOST_NODES} more",)] if len(rows) > MOST_NODES else []
    down = next((job for job in jobs if _child(job)[1] != "True"), None)
    steps = () if down is None else next_steps.of_job(tx, down)
    sections = [Section("Jobs", (*rows[:MOST_NODES], *more)), Section("Permits", permits.rows(jobs, tx.now))]
    return sections, steps or (f"rmctl describe {service.ref}",)


def _node(tx: Tx, node: Node) -> tuple[list[Section], tuple[str, ...]]:
    facts = nodes.facts(tx, node.name)
    blocks = tuple(
        (row.reason, row.cause or "-", f"for {format_duration(tx.now - row.since)}")
        for row in ledger.block_rows(tx, node.name)
    )
    claims = tuple(
        (name, f"{_amount(name, claimed)} of {_amount(name, claimable)}{UNITS.get(name, '')} claimed")
        for name, (claimable, claimed) in windows.reserved_total(tx, node.name).items()
    )
    owners = sorted({allocation.owner for allocation in ledger.list_allocations(tx, node=node.name)})
    silence = format_duration(int(tx.now - facts.last_heartbeat)) if facts else ""
    agent = f"last heartbeat {silence} ago" if facts else "no agent has connected"
    sections = [
        Section("To stop paying for it", termination.advice(tx, node)),
        *(_machine(tx, node) if machines.is_awaited(tx, node) else ()),
        Section("Agent", (agent,)),
        Section("If no job comes", releasing.kept_for_volumes(tx, node) or machines.idle_end(tx, node)),
        Section("No new jobs because", blocks),
        Section("Jobs leave because", moves.leaving(tx, node.name)),
        Section("Room", claims),
        Section("Jobs", tuple(str(owner) for owner in owners if owner.kind == "job")),
        Section("Reservations", tuple(str(owner) for owner in owners if owner.kind == "reservation")),
    ]
    return sections, next_steps.of_node(node)


def explain_node(tx: Tx, node: Node, preview: DrainPlanner) -> Findings:
    """Adds the advice that needs the scheduler."""
    sections, steps = _node(tx, node)
    advice = releasing.drain_advice(tx, node, preview)
    return [*sections, Section("To stop paying for it", advice)], (f"rmctl drain {node.name}",) if advice else steps


def _pool(tx: Tx, pool: Pool) -> tuple[list[Section], tuple[str, ...]]:
    members = [node for node in resources.list_all(tx, "node") if node.spec.pool == pool.name]
    jobs = resources.list_pending(tx, "job", pool.name)
    sections, steps = explain_pool(pool, tuple(map(_child, members)), tuple(map(_child, jobs)), tx.now)
    return [*sections, Section(*machines.console(tx, pool.name))], steps


def explain_pool(pool: Pool, members: tuple[Row, ...], jobs: tuple[Row, ...], now: float) -> Findings:
    """Each row of its nodes and waiting jobs has the name, and status, reason and message of Ready."""
    sections = [
        Section("Tiers", machines.tiers(pool)),
        Section("Catalogs", machines.catalogs(pool, now)),
        Section(BACKOFFS, machines.refused(pool)),
        Section("Nodes", members),
        Section("Jobs that wait", jobs),
    ]
    if jobs:
        return sections, (f"rmctl why {jobs[0][0]}",)
    if not members and pool.spec.elastic_tier is None:
        return sections, (f"rmctl node join NAME --pool {pool.name}",)
    return sections, (f"rmctl describe {pool.ref}",)


def _spare_pool(tx: Tx, spares: SparePool) -> tuple[list[Section], tuple[str, ...]]:
    """Each spare, and who can change what limits their number."""
    rows = []
    for node in spares.status.nodes:
        since = "" if node.last_activity is None else f" for {format_duration(tx.now - node.last_activity)}"
        warmth = f"{node.warmth:.0%} warm" if spares.spec.warm_for and node.ready else ""
        rows.append((f"node/{node.name}", f"idle{since}" if node.ready else f"on its way{since}", warmth))
    stalled = conditions.find(spares.status.conditions, "Stalled")
    awaited = next((node.name for node in spares.status.nodes if not node.ready), None)
    if stalled is not None:
        verb = "describe" if stalled.reason == "NoAccess" else "edit"
        steps = (f"rmctl {verb} {'spare-pool' if stalled.reason == 'InvalidShape' else 'pool'}/{spares.name}",)
    else:
        steps = (f"rmctl why node/{awaited}",) if awaited else (f"rmctl describe {spares.ref}",)
    return [Section("Spares", tuple(rows))], steps


def _alert(tx: Tx, alert: Alert) -> tuple[list[Section], tuple[str, ...]]:
    """The problems that it watches, and when each is due for a message."""
    rows: list[Row] = []
    for one in alert.status.problems:
        apart = format_duration(int(abs(one.due_at - tx.now)))
        rows.append((one.resource, one.reason, f"due in {apart}" if one.due_at > tx.now else f"due {apart} ago"))
    more = [f"and {alert.status.open - len(rows)} more"] if alert.status.open > len(rows) else []
    step = "rmctl get resources --problems" if rows else f"rmctl describe {alert.ref}"
    return [Section("Problems", (*rows, *more))], (step,)


def _other(tx: Tx, resource: Stored) -> tuple[list[Section], tuple[str, ...]]:
    runs = Section("Child runs", next_steps.rows(tx, resource))
    steps = (*next_steps.steps(tx, resource), f"rmctl describe {shlex.quote(shown(resource.ref.kind, resource.key))}")
    return [runs], steps


BY_KIND: Mapping[str, Callable[[Tx, Any], tuple[list[Section], tuple[str, ...]]]] = {
    "job": _job,
    "bundle": _bundle,
    "node": _node,
    "node-service": _node_service,
    "pool": _pool,
    "migration": _migration,
    "drain": _drain,
    "interruption": _interruption,
    "spare-pool": _spare_pool,
    "alert": _alert,
}


def _conditions(resource: Stored, sentence: str) -> Section:
    """All except Ready=True, those whose message the sentence has, and those that sections about a move explain."""
    known = () if resource.ref.kind in ("migration", "drain") else resource.status.conditions
    rows = tuple(
        (found.type, found.status, found.reason, shortened(found.message))
        for found in known
        if found.type != "Moving"
        and (found.type != "Ready" or found.status != "True")
        and (not found.message or on_one_line(found.message) not in sentence)
    )
    return Section("Conditions", rows)


def _child(resource: Stored) -> tuple[str, ...]:
    ready = conditions.find(resource.status.conditions, "Ready")
    if ready is None:
        return (shown(resource.ref.kind, resource.key), "Unknown", "-", "")
    fresh = ready.observed_generation >= resource.generation
    document = to_wire(resource)
    stopped = f"; {summary.no_restart(document)}" if summary.runs_stopped(document) else ""
    status = ready.status if fresh else "Unknown"
    return (shown(resource.ref.kind, resource.key), status, ready.reason, f"{shortened(ready.message)}{stopped}")


def _open_effects(tx: Tx, resource: Stored) -> list[Section]:
    rows = []
    for effect in effects.list_open(tx, resource.uid):
        wait = effect.available_at - tx.now
        due = f"retry in {format_duration(wait)}" if wait > 0 else "now"
        attempts = counted(effect.attempts, "attempt", "attempts")
        rows.append((effect.kind, effect.state, attempts, due, shortened(effect.error or effect.target)))
    return [Section("Effects under way", tuple(rows))]


def _recent(tx: Tx, resource: Stored) -> list[Section]:
    rows = tuple(
        (
            format_age(tx.now - event.last_at),
            event.severity,
            event.type,
            shortened(event.message) + (f" (×{event.count})" if event.count > 1 else ""),
        )
        for event in events.list_for(tx, uid=resource.uid, limit=EVENTS, without=CHRONICLE)
    )
    return [Section("Events (newest first)", rows)]


def exit_cells(instance: Instance) -> tuple[str, ...]:
    how = signal_name(instance.signal) if instance.signal is not None else f"exit {instance.code}"
    if instance.code is None and instance.signal is None:
        how = "exit status unknown"
    reason = f": {instance.reason}" if instance.reason else ""
    return (
        rfc3339(float(int(instance.at))),
        f"attempt {instance.attempt}",
        f"ran {format_duration(instance.ran_seconds)}",
        instance.node,
        how + reason,
    )


def _run(run: Run) -> tuple[str, ...]:
    left_out = f"; {run.skipped} more left out" if run.skipped else ""
    return (rfc3339(run.time), run.outcome, run.node or "-", f"{run.detail}{left_out}")


def _last_output(tx: Tx, job: Stored, attempt: int | None = None) -> Section:
    """Of the newest instance if `attempt` is None."""
    tails = tuple(tail for tail in nodes.list_log_tails(tx, job.uid) if attempt in (None, tail.attempt))
    tail = select_tail(tails, previous=False)
    lines = tail.text.decode("utf-8", "replace").splitlines()[-LAST_LINES:] if tail else []
    return Section(f"Last output of attempt {tail.attempt if tail else 0}", tuple(f"| {text}" for text in lines))


def _amount(name: str, value: int) -> str:
    return f"{value / 1000:g}" if name == "vcpu" else str(value)


class Why:
    """The endpoint of `rmctl why`."""

    def __init__(self, services: Services, threads: Threads) -> None:
        self._services = services
        self._threads = threads

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}/why", self.why, methods=["GET"]),
            Route(f"{ROOT}/{{plural}}/{{name}}/why", self.why, methods=["GET"]),
        ]

    async def why(self, request: Request) -> Response:
        ref = ref_of(request)
        key = job_key(ref.name) if ref.kind == "job" else None
        ref = ref._replace(name=key.wire) if key else ref

        def read(tx: Tx) -> Reasons:
            resource = resources.get(tx, ref)
            if isinstance(resource, Node):
                return why(tx, resource, None, explain_node(tx, resource, self._services.foresee_drain))
            if not isinstance(resource, Job) or resource.status.phase != "pending" or resource.deleting:
                return why(tx, resource, None)
            return why(tx, resource, self._services.explain(tx, resource))

        reasons = await self._threads.read(read)
        if messages.caller(request).is_limited:
            reasons = reasons.for_limited_caller()
        return messages.json_response(
            {
                "kind": "Why",
                "apiVersion": "rmctl/v1",
                "for": str(ref),
                "sentence": reasons.sentence,
                "sections": [_section(section) for section in reasons.sections],
                "next": list(reasons.steps),
            }
        )


def _section(section: Section) -> Document:
    return {"title": section.title, "rows": [row if isinstance(row, str) else list(row) for row in section.rows]}
