"""`rmctl drain`, `rmctl evict` and `rmctl uncordon`: empty nodes, and open them again."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch, fetch_all
from rmctl.cli.client.kinds import DRAIN, NODE
from rmctl.cli.client.patching import MANAGER
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, job_words, nodes
from rmctl.cli.client.waiting import READY, stalled
from rmctl.cli.client.watching import Change, Deadline, Topic, watch_all
from rmctl.cli.errors import NO_PLACE, Stalled, UsageProblem
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.formats import emit, emit_all
from rmctl.cli.output.progress import Progress, open_progress
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe, say, warn
from rmctl.cli.views.wire import Document, metadata, ready, status
from rmctl.controllers.messages import counted
from rmctl.resources.names import JobKey

STRATEGIES = ("stopThenStart", "overlap", "handover")
CANCELLED = "Cancelled"
SELF_EXPLANATORY = ("LastReady", "RunningToCompletion")
"""Obstacles whose reason reads as a sentence about the job, without its status."""
Names = Annotated[list[str], typer.Argument(metavar="NODE...", help="nodes")]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="wait until the drain has ended, and show its progress")]


class NotDrained(Stalled):
    """At least one node was not drained; `problems` has a line for each."""

    def __init__(self, problems: Sequence[str], *, hint: str = "") -> None:
        super().__init__(problems[0], hint=hint)
        self.problems = tuple(problems)

    def lines(self) -> Sequence[str]:
        return self.problems


def drain(
    context: typer.Context,
    names: Annotated[list[str] | None, typer.Argument(metavar="[NODE...]", help="nodes")] = None,
    selector: Annotated[
        str, typer.Option("-l", "--selector", metavar="SELECTOR", help="all nodes with these labels")
    ] = "",
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="time limit of the drain")] = "10m",
    force: Annotated[
        bool, typer.Option("--force", help="also move the last ready job, and evict the jobs left at the timeout")
    ] = False,
    reason: Annotated[
        str, typer.Option("--reason", metavar="TEXT", help="reason, shown with the node; required with --force")
    ] = "",
    strategy: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[JOB=]STRATEGY",
            help="stopThenStart, overlap or handover, for all jobs or for one [default: the job's own]; repeatable",
        ),
    ] = None,
    keep_node: Annotated[
        bool, typer.Option("--keep-node", help="do not terminate the machine; one that registered itself never is")
    ] = False,
    dry_run: Annotated[
        str, typer.Option("--dry-run", metavar="server", help="show where each job would go, and change nothing")
    ] = "",
    wait: Wait = True,
) -> int:
    """Close nodes to new jobs, and move their jobs to other nodes. Exits 8 if jobs are left when the time is up.

    Run-to-completion jobs are left to finish. Machines of elastic tiers are terminated once they are empty.
    `rmctl uncordon` cancels a drain, Ctrl-C does not.
    """
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    if dry_run not in ("", "server"):
        raise UsageProblem(f'--dry-run "{dry_run}": must be server')
    if force and not reason.strip():
        raise UsageProblem("--force requires --reason, which is recorded in the audit log")
    body: dict[str, Any] = {
        "timeoutMs": round(seconds(timeout, "--timeout") * 1000),
        **({"force": True} if force else {}),
        **({"reason": reason} if reason else {}),
        **({"whenEmpty": "keep"} if keep_node else {}),
        **_strategies(strategy or ()),
    }
    body["nodes"] = [target.name for target in _targets(session, names or [], selector)]
    preview = _preview(session, body)
    unknown = body.get("strategies", {}).keys() - {job["job"] for job in preview["jobs"]}
    if unknown:
        raise UsageProblem(f'--strategy "{min(unknown)}=…": no such job on {", ".join(body["nodes"])}')
    if dry_run:
        if form in ("json", "yaml"):
            emit(preview, form)
        else:
            _print_preview(preview)
        return 0 if all(job["fits"] for job in preview["jobs"]) else NO_PLACE
    _warn_of_jobs(preview)
    return _start(session, body, form, wait=wait)


def evict(
    context: typer.Context,
    names: Names,
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="reason for the audit log")],
    yes: Annotated[bool, typer.Option("--yes", help="do not ask; required without a terminal")] = False,
    wait: Wait = True,
) -> int:
    """End all jobs of nodes now, and close the nodes. The jobs start elsewhere by their failure policy.

    Machines of elastic tiers are terminated at once.
    """
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    if not reason.strip():
        raise UsageProblem("--reason requires a text, which is recorded in the audit log")
    evicted = [target.name for target in nodes(names)]
    body = {"nodes": evicted, "timeoutMs": 0, "force": True, "reason": reason}
    ending = [(f"{job['job']} on {job['node']}") for job in _preview(session, body)["jobs"]]
    for line in ending:
        say(f"ends {line}")
    if not yes:
        if not sys.stdin.isatty():
            raise UsageProblem("evict ends jobs: without a terminal it requires --yes")
        if not typer.confirm(f"End {counted(len(ending), 'job')} on {', '.join(evicted)}?", err=True):
            say("nothing was changed")
            return 0
    return _start(session, body, form, wait=wait)


def uncordon(
    context: typer.Context,
    names: Names,
    abort_moves: Annotated[
        bool, typer.Option("--abort-moves", help="also abort the moves that have begun, if their jobs still run here")
    ] = False,
    dry_run: Annotated[
        str, typer.Option("--dry-run", metavar="server", help="show what becomes of each job, and change nothing")
    ] = "",
) -> int:
    """Place jobs on nodes again. Cancels the drain of a node; moves that have begun are completed."""
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    if dry_run not in ("", "server"):
        raise UsageProblem(f'--dry-run "{dry_run}": must be server')
    targets = nodes(names)
    body = {"nodes": [target.name for target in targets], **({"abortMoves": True} if abort_moves else {})}
    query = {"fieldManager": MANAGER, **({"dryRun": "All"} if dry_run else {})}
    answer = session.client.send("POST", paths.UNCORDON, body, query=query)
    if form:
        jobs = {item["node"]: item["jobs"] for item in answer["items"]}
        found = [{**fetch(session, one), **({"jobs": jobs[one.name]} if jobs.get(one.name) else {})} for one in targets]
        emit_all(found, form)
        return 0
    for item in answer["items"]:
        out(f"node/{safe(item['node'])} {'would be ' if dry_run else ''}uncordoned")
        out_lines(f"  {line}" for line in lines([(job["job"], job["message"]) for job in item["jobs"]]))
    return 0


def _strategies(asked: Sequence[str]) -> dict[str, Any]:
    """The fields `strategy` and `strategies` for `STRATEGY` and `JOB=STRATEGY`."""
    found: dict[str, Any] = {}
    for text in asked:
        job, equals, strategy = text.rpartition("=")
        if strategy not in STRATEGIES:
            raise UsageProblem(f'--strategy "{text}": must be one of {", ".join(STRATEGIES)}, or JOB=STRATEGY')
        if not equals:
            found["strategy"] = strategy
            continue
        key = JobKey(*job_words(job, None))
        if not key.job:
            raise UsageProblem(f'--strategy "{text}": expected BUNDLE/ROLE/JOB or BUNDLE/JOB before the equals sign')
        found["strategies"] = {**found.get("strategies", {}), key.people: strategy}
    return found


def _targets(session: Session, names: Sequence[str], selector: str) -> list[Target]:
    if names and selector:
        raise UsageProblem("name nodes, or select them with -l SELECTOR, but not both")
    if not names and not selector:
        raise UsageProblem("name nodes, or select them with -l SELECTOR", hint="rmctl drain --help")
    if names:
        return nodes(names)
    selected = fetch_all(session, NODE, {"labelSelector": selector}).items
    found = [Target(NODE, str(metadata(node)["name"])) for node in selected]
    if not found:
        raise UsageProblem(f'-l "{selector}": no node has these labels', hint="rmctl get nodes -o wide")
    return found


def _preview(session: Session, body: Mapping[str, Any]) -> Document:
    return session.client.send("POST", paths.DRAIN, dict(body), query={"dryRun": "All"})


def _print_preview(preview: Document) -> None:
    rows = []
    for job in preview["jobs"]:
        fate = f"moves to {job['target']}" if job["target"] else "stays" if not job["fits"] else job["reason"]
        detail = job["reason"] if job["target"] or not job["fits"] else ""
        rows.append((str(job["node"]), str(job["job"]), f"{fate}: {detail}" if detail else fate))
    out_lines(lines(rows))
    if not rows:
        out("no jobs would have to move")
    _warn_of_jobs(preview)


def _warn_of_jobs(preview: Document) -> None:
    for job in preview["jobs"]:
        if job.get("warning"):
            warn(f"{job['job']} {job['warning']}")


def _start(session: Session, body: Mapping[str, Any], form: str, *, wait: bool) -> int:
    answer = session.client.send("POST", paths.DRAIN, dict(body))
    items = answer["items"]
    if not wait:
        if form:
            emit_all([item["drain"] for item in items], form)
            return 0
        words = {"created": "started", "tightened": "made stricter", "unchanged": "runs already"}
        for item in items:
            out(f"drain/{safe(item['node'])} {words.get(item['outcome'], item['outcome'])}")
        say(session.scope_commands(f"Next: rmctl get drain/{items[0]['node']} -w"))
        return 0
    uids = {str(metadata(item["drain"])["uid"]): str(item["node"]) for item in items}
    try:
        ended = _follow(session, uids, live=not form)
    except KeyboardInterrupt:
        first = next(iter(uids.values()))
        say(
            session.scope_commands(
                f"the drain goes on: rmctl get drain/{first} -w follows it, rmctl uncordon {first} ends it"
            )
        )
        raise
    if form:
        emit_all(ended, form)
    problems = [problem for found in ended if (problem := _problem(found))]
    for found in ended:
        if not form and not _problem(found):
            out(f"node/{safe(str(metadata(found)['name']))} drained")
    if problems:
        name = next(str(metadata(found)["name"]) for found in ended if _problem(found))
        raise NotDrained(problems, hint=f"rmctl describe drain/{name}")
    return 0


def _problem(drain: Document) -> str:
    """Why a drain that has ended did not empty its node; empty if it did."""
    name, state = f"drain/{metadata(drain)['name']}", ready(drain)
    if state.status == "True" and state.reason != CANCELLED:
        return ""
    found = stalled(drain)
    return f"{name}: {found.get('message') or state.message}"


def _follow(session: Session, uids: Mapping[str, str], *, live: bool) -> list[Document]:
    """Print the progress of each job until all of these drains have ended. Returns the drains in their last state."""
    left, ended = dict(uids), dict[str, Document]()
    progress = open_progress(live=live)
    with progress, closing(watch_all(session, [Topic(DRAIN)], Deadline(None))) as changes:
        for change in changes:
            uid = str(metadata(change.document).get("uid", "")) if change.type != "SYNCED" else ""
            if uid not in left:
                continue
            if change.type == "DELETED":
                raise Stalled(f"drain/{left[uid]} was deleted; node/{left[uid]} takes no jobs until it is uncordoned")
            _report(progress, change)
            if _has_ended(change.document):
                ended[uid] = change.document
                progress.finish(f"drain/{left.pop(uid)}", ready(change.document).message)
            if not left:
                break
    return [ended[uid] for uid in uids]


def _has_ended(drain: Document) -> bool:
    return READY.reached(drain) or bool(stalled(drain))


def _report(progress: Progress, change: Change) -> None:
    document = change.document
    for job in status(document).get("jobs") or ():
        state = "left" if job["status"] == "moved" else job["status"]  # it may have completed, or been deleted
        line = job["reason"] if job.get("obstacle") in SELF_EXPLANATORY else f"{state}: {job['reason']}"
        progress.update(str(job["jobId"]), line)
        if job["status"] in ("migrated", "moved", "terminated"):
            progress.finish(str(job["jobId"]), line)
    if message := ready(document).message:
        progress.update(f"drain/{metadata(document)['name']}", message)
