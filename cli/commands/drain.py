"""`rmctl drain`, `rmctl evict` and `rmctl uncordon`: empty nodes, and make them schedulable again."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch, fetch_all
from rmctl.cli.client.kinds import DRAIN, NODE
from rmctl.cli.client.outages import Deadline
from rmctl.cli.client.patching import MANAGER
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, nodes, parse_job_reference
from rmctl.cli.client.transport.http import PLAN_TIMEOUT_SECONDS, RESPONSE_TIMEOUT_SECONDS
from rmctl.cli.client.waiting import READY, stalled_condition
from rmctl.cli.client.watching import Topic, follow
from rmctl.cli.commands.options import AuditReason, NodeNames, Yes
from rmctl.cli.errors import UNSCHEDULABLE, Stalled, UsageError
from rmctl.cli.flags import check_server_dry_run
from rmctl.cli.output.durations import parse_duration
from rmctl.cli.output.formats import emit, emit_all
from rmctl.cli.output.progress import Progress, open_progress
from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import out, out_lines, print_info, safe, warn
from rmctl.cli.output.times import local_time, parse_time, with_local_times
from rmctl.cli.views.previews import refuse_incomplete
from rmctl.cli.views.wire import Document, name, ready, status, uid_of
from rmctl.resources.commands import command
from rmctl.resources.instants import timestamp
from rmctl.resources.names import JobKey
from rmctl.resources.reasons import PROTECTED
from rmctl.resources.records.loss_terms import qualified
from rmctl.resources.records.messages import counted
from rmctl.resources.records.plan_rows import describe_drained_job

STRATEGIES = ("stopThenStart", "overlap", "handover")
SELF_EXPLANATORY = ("LastReady", "RunningToCompletion", PROTECTED)
"""Obstacles whose reason is a complete statement about the job and needs no status prefix."""
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="wait for the drain to finish, showing its progress")]


class NotDrained(Stalled):
    """At least one node was not drained. `problems` has one line per node."""

    def __init__(self, problems: Sequence[str], *, hint: str = "") -> None:
        super().__init__(problems[0], hint=hint)
        self.problems = tuple(problems)

    def lines(self) -> Sequence[str]:
        return self.problems


def drain(
    context: typer.Context,
    names: Annotated[list[str] | None, typer.Argument(metavar="[NODE...]", help="nodes")] = None,
    selector: Annotated[str, typer.Option("-l", "--selector", metavar="SELECTOR", help="select nodes by label")] = "",
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="timeout for the drain")] = "10m",
    force: Annotated[
        bool,
        typer.Option("--force", help="also move the last ready job, and evict any jobs that remain at the timeout"),
    ] = False,
    reason: Annotated[
        str, typer.Option("--reason", metavar="TEXT", help="reason to show in the node's status; required with --force")
    ] = "",
    strategy: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[JOB=]STRATEGY",
            help="stopThenStart, overlap or handover, for all jobs or one job [default: set per job]; repeatable",
        ),
    ] = None,
    keep_node: Annotated[
        bool,
        typer.Option(
            "--keep-node", help="do not terminate the machine (self-registered machines are never terminated)"
        ),
    ] = False,
    move_volumes: Annotated[
        bool, typer.Option("--move-volumes", help="copy the nodes' volumes to other nodes, so that their jobs can move")
    ] = False,
    dry_run: Annotated[
        str, typer.Option("--dry-run", metavar="server", help="show where each job would go, without changing anything")
    ] = "",
    wait: Wait = True,
    at: Annotated[
        str, typer.Option(metavar="TIME", help="when to begin; until then, admit only batch work that ends in time")
    ] = "",
    until: Annotated[
        str, typer.Option(metavar="TIME", help="expected end, after which the nodes can be booked; implies --keep-node")
    ] = "",
) -> int:
    """Cordon nodes and move their jobs to other nodes. Exits 8 if any jobs remain at the timeout.

    Run-to-completion jobs are allowed to finish. Instances in elastic tiers are terminated once they have neither
    jobs nor data. Use `rmctl uncordon` to cancel a drain; Ctrl-C does not cancel it.
    """
    session: Session = context.obj
    output_format = session.output("json", "yaml", "name")
    check_server_dry_run(dry_run)
    if force and not reason.strip():
        raise UsageError("--force requires --reason, which is recorded in the audit log")
    body: dict[str, Any] = {
        "timeoutMs": round(parse_duration(timeout, "--timeout") * 1000),
        **({"force": True} if force else {}),
        **({"reason": reason} if reason else {}),
        **({"whenEmpty": "keep"} if keep_node or until else {}),
        **({"moveVolumes": True} if move_volumes else {}),
        **({"startAt": parse_time(at, "--at", time.time())} if at else {}),
        **({"endAt": parse_time(until, "--until", time.time())} if until else {}),
        **_strategies(strategy or ()),
    }
    body["nodes"] = [target.name for target in _targets(session, names or [], selector)]
    preview = _preview(session, body, is_brief=not dry_run)
    unknown = body.get("strategies", {}).keys() - {job["job"] for job in preview["jobs"]}
    if unknown:
        raise UsageError(f'--strategy "{min(unknown)}=…": no such job on {", ".join(body["nodes"])}')
    if dry_run:
        if output_format in ("json", "yaml"):
            emit(preview, output_format)
        else:
            _print_preview(preview, is_forced=force)
        refuse_incomplete(preview)
        return 0 if all(job["fits"] for job in preview["jobs"]) else UNSCHEDULABLE
    _print_job_warnings(preview)
    if preview.get("incomplete"):
        print_info("--dry-run=server allows more time for the check")
    for job in preview["jobs"] if at else ():
        if not job["fits"]:
            warn(f"{_label(job['job'], job)} is in the way: {with_local_times(job['reason'])}")
    return _start(session, body, output_format, wait=wait and not at)


def evict(
    context: typer.Context,
    names: NodeNames,
    reason: AuditReason,
    yes: Yes = False,
    wait: Wait = True,
) -> int:
    """Cordon nodes and terminate all their jobs now. Jobs restart elsewhere according to their failure policy.

    Instances in elastic tiers are terminated immediately.
    """
    session: Session = context.obj
    output_format = session.output("json", "yaml", "name")
    if not reason.strip():
        raise UsageError("--reason must not be empty; it is recorded in the audit log")
    evicted = [target.name for target in nodes(names)]
    body = {"nodes": evicted, "timeoutMs": 0, "force": True, "reason": reason}
    preview = _preview(session, body)
    affected = [f"{_label(job['job'], job)} on {job['node']}" for job in preview["jobs"]]
    for line in affected:
        print_info(f"will terminate {line}")
    _print_job_warnings(preview)
    if not yes:
        if not sys.stdin.isatty():
            raise UsageError("evict terminates jobs; pass --yes to confirm when not running in a terminal")
        if not typer.confirm(f"Terminate {counted(len(affected), 'job')} on {', '.join(evicted)}?", err=True):
            print_info("nothing was changed")
            return 0
    return _start(session, body, output_format, wait=wait)


def uncordon(
    context: typer.Context,
    names: NodeNames,
    abort_moves: Annotated[
        bool, typer.Option("--abort-moves", help="also abort migrations in progress whose jobs are still on the node")
    ] = False,
    dry_run: Annotated[
        str, typer.Option("--dry-run", metavar="server", help="show the effect on each job, without changing anything")
    ] = "",
) -> int:
    """Mark nodes as schedulable again. Cancels any drain; migrations already in progress run to completion."""
    session: Session = context.obj
    output_format = session.output("json", "yaml", "name")
    check_server_dry_run(dry_run)
    targets = nodes(names)
    body = {"nodes": [target.name for target in targets], **({"abortMoves": True} if abort_moves else {})}
    query = {"fieldManager": MANAGER, **({"dryRun": "All"} if dry_run else {})}
    response = session.client.send("POST", paths.UNCORDON, body, query=query)
    if output_format:
        jobs = {item["node"]: item["jobs"] for item in response["items"]}
        documents = [
            {**fetch(session, target), **({"jobs": jobs[target.name]} if jobs.get(target.name) else {})}
            for target in targets
        ]
        emit_all(documents, output_format)
        return 0
    for item in response["items"]:
        out(f"node/{safe(item['node'])} {'would be ' if dry_run else ''}uncordoned")
        if at := item.get("cancelledDrainAt"):
            print_info(f"this cancels its drain at {with_local_times(at)}")
        out_lines(f"  {line}" for line in table_lines([(job["job"], job["message"]) for job in item["jobs"]]))
    return 0


def _strategies(values: Sequence[str]) -> dict[str, Any]:
    """Convert `STRATEGY` and `JOB=STRATEGY` values to the `strategy` and `strategies` request fields."""
    fields: dict[str, Any] = {}
    for text in values:
        job, equals, strategy = text.rpartition("=")
        if strategy not in STRATEGIES:
            raise UsageError(f'--strategy "{text}": must be one of {", ".join(STRATEGIES)}, or JOB=STRATEGY')
        if not equals:
            fields["strategy"] = strategy
            continue
        key = JobKey(*parse_job_reference(job, None))
        if not key.job:
            raise UsageError(f'--strategy "{text}": expected BUNDLE/ROLE/JOB or BUNDLE/JOB before the equals sign')
        fields["strategies"] = {**fields.get("strategies", {}), key.display_name: strategy}
    return fields


def _targets(session: Session, names: Sequence[str], selector: str) -> list[Target]:
    if names and selector:
        raise UsageError("specify either node names or -l SELECTOR, not both")
    if not names and not selector:
        raise UsageError("specify node names or -l SELECTOR", hint="rmctl drain --help")
    if names:
        return nodes(names)
    selected = fetch_all(session, NODE, {"labelSelector": selector}).items
    matches = [Target(NODE, name(node)) for node in selected]
    if not matches:
        raise UsageError(f'-l "{selector}": no nodes match this selector', hint="rmctl get nodes -o wide")
    return matches


def _preview(session: Session, body: Mapping[str, Any], *, is_brief: bool = True) -> Document:
    """A brief preview takes at most a few seconds, so that it cannot hold up the drain itself."""
    query = {"dryRun": "All", **({"brief": "true", "warningsOnly": "true"} if is_brief else {})}
    timeout_seconds = RESPONSE_TIMEOUT_SECONDS if is_brief else PLAN_TIMEOUT_SECONDS
    return session.client.send("POST", paths.DRAIN, dict(body), query=query, timeout_seconds=timeout_seconds)


def _print_preview(preview: Document, *, is_forced: bool) -> None:
    blocked = "would be evicted" if is_forced else "would stay"
    rows = [
        (job["node"], _label(job["job"], job), describe_drained_job(job, moves="would move", blocked=blocked))
        for job in preview["jobs"]
    ]
    out_lines(table_lines(rows))
    if not rows:
        out("no jobs would have to move")
    _print_job_warnings(preview)


def _print_job_warnings(preview: Document) -> None:
    for job in preview["jobs"]:
        if job.get("warning"):
            warn(f"{_label(job['job'], job)} {job['warning']}")


def _label(job_name: str, job: Document) -> str:
    """A node runs the jobs of several projects, whose names may collide."""
    return qualified(job_name, job.get("project", ""))


def _start(session: Session, body: Mapping[str, Any], output_format: str, *, wait: bool) -> int:
    response = session.client.send("POST", paths.DRAIN, dict(body))
    items = response["items"]
    if not wait:
        if output_format:
            emit_all([item["drain"] for item in items], output_format)
            return 0
        labels = {"created": "started", "tightened": "tightened", "unchanged": "already in progress"}
        if "startAt" in body:
            labels["created"] = f"scheduled for {local_time(timestamp(body['startAt']))}"
        if "endAt" in body:
            labels["created"] += f", until {local_time(timestamp(body['endAt']))}"
        for item in items:
            out(f"drain/{safe(item['node'])} {labels.get(item['outcome'], item['outcome'])}")
        print_info("Next: " + session.command("get", f"drain/{items[0]['node']}", "-w"))
        return 0
    uids = {uid_of(item["drain"]): item["node"] for item in items}
    try:
        finished = _follow(session, uids, live=not output_format)
    except KeyboardInterrupt:
        first = next(iter(uids.values()))
        watch, cancel = session.command("get", f"drain/{first}", "-w"), session.command("uncordon", first)
        print_info(f"the drain continues; watch with {watch}, or cancel with {cancel}")
        raise
    if output_format:
        emit_all(finished, output_format)
    problems = {}
    for document in finished:
        if problem := _problem(document):
            problems[name(document)] = problem
        elif not output_format:
            out(f"node/{safe(name(document))} drained")
    if problems:
        raise NotDrained(list(problems.values()), hint=command("describe", f"drain/{next(iter(problems))}"))
    return 0


def _problem(drain: Document) -> str | None:
    """Return why a finished drain did not empty its node, or None if it did."""
    state = ready(drain)
    if state.status == "True" and not status(drain).get("cancelled"):
        return None
    stall = stalled_condition(drain)
    return f"drain/{name(drain)}: {stall.get('message') or state.message}"


def _follow(session: Session, uids: Mapping[str, str], *, live: bool) -> list[Document]:
    """Print each job's progress until all the drains have finished, and return their final states."""
    pending, finished = dict(uids), dict[str, Document]()
    progress = open_progress(live=live)
    with progress, closing(follow(session, [Topic(DRAIN)], Deadline(None))) as updates:
        while pending:
            update = next(updates)
            existing = set(map(uid_of, update.documents))
            for uid, node in pending.items():
                if uid not in existing:
                    raise Stalled(f"drain/{node} was deleted; node/{node} stays cordoned until you uncordon it")
            for document in (change.document for change in update.changes if uid_of(change.document) in pending):
                _report(progress, document)
                if _is_finished(document):
                    finished[uid_of(document)] = document
                    progress.finish(f"drain/{pending.pop(uid_of(document))}", ready(document).message)
    return [finished[uid] for uid in uids]


def _is_finished(drain: Document) -> bool:
    return READY.reached(drain) or bool(stalled_condition(drain))


def _report(progress: Progress, document: Document) -> None:
    for job in status(document).get("jobs") or ():
        state = "left" if job["status"] == "moved" else job["status"]  # it may have completed, or been deleted
        line = job["reason"] if job.get("obstacle") in SELF_EXPLANATORY else f"{state}: {job['reason']}"
        progress.update(_label(job["jobId"], job), line)
        if job["status"] in ("migrated", "moved", "terminated"):
            progress.finish(_label(job["jobId"], job), line)
    if message := ready(document).message:
        progress.update(f"drain/{name(document)}", message)
