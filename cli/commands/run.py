"""`rmctl run`: runs one command on a node, prints its output and exits with its code."""

from __future__ import annotations

import re
import secrets
import sys
import time
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch, fetch_all
from rmctl.cli.client.job_output import stream_output
from rmctl.cli.client.kinds import BUNDLE, JOB, NODE, POOL
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, target_named
from rmctl.cli.client.waiting import BLOCKING, stalled
from rmctl.cli.client.watching import RETRY_SECONDS, Deadline, Outage, Topic, watch
from rmctl.cli.errors import CliError, ServerRefused, Stalled, TimedOut, Unreachable, UsageProblem
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.progress import LineProgress
from rmctl.cli.output.terminal import on_terminal, out, safe_lines, say, warn
from rmctl.cli.views.wire import Document, blocker, metadata, ready, spec, status
from rmctl.resources.durations import format_duration
from rmctl.resources.names import ROLES, JobKey
from rmctl.resources.quantities import size_of
from rmctl.resources.records.exits import legacy_cause, signal_name

JOB_NAME = "run"
STARTED = ("running", "stopping", "completed", "dropped")
START_BLOCKERS = ("StartDelayed", "StartFailed", "EffectUnknown")
ENDED = ("completed", "dropped")
EVICTIONS = ("evicted", "reclaimed", "preempted")
OUTPUT_SECONDS = 30.0
KEPT_MIB = 2048
"""As much output as a node keeps of all jobs by default, so that a slow reader of stdout misses none."""
UNESCAPED = re.compile(r"(?<!\$)\$\{(?!(?:node\.address|job\.[-a-z0-9/]+\.(?:address|port|all))\})")
"""A `${` that is neither escaped nor the start of a reference to an address."""
MOST_REPEATED = 32 * 1024 * 1024
"""Bytes of output that are read again after a lost connection, to go on behind them."""


def run(
    context: typer.Context,
    command: Annotated[
        list[str] | None, typer.Argument(metavar="-- COMMAND [ARGUMENT]...", help="the command to run")
    ] = None,
    name: Annotated[str, typer.Option(metavar="NAME", help="name of the bundle [default: run- and a number]")] = "",
    image: Annotated[
        str, typer.Option(metavar="IMAGE", help="container image to run it in; without COMMAND, its own command runs")
    ] = "",
    pool: Annotated[
        str, typer.Option(metavar="POOL", help="pool whose nodes may run it [default: the only pool, or default]")
    ] = "",
    node: Annotated[str, typer.Option(metavar="NODE", help="the only node that may run it")] = "",
    cpu: Annotated[float, typer.Option(metavar="VCPU", help="vCPU that the command needs")] = 0.5,
    memory: Annotated[int, typer.Option(metavar="MIB", min=0, help="memory that the command needs, in MiB")] = 0,
    cores: Annotated[int, typer.Option(metavar="N", min=0, help="number of logical CPUs to pin the command to")] = 0,
    gpus: Annotated[int, typer.Option(metavar="N", min=0, help="number of whole GPUs that the command needs")] = 0,
    env: Annotated[
        list[str] | None, typer.Option("--env", metavar="NAME=VALUE", help="environment variable; repeatable")
    ] = None,
    detach: Annotated[bool, typer.Option("--detach", help="do not wait for the command")] = False,
    keep: Annotated[str, typer.Option(metavar="DURATION", help="how long its output is kept afterwards")] = "1h",
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="time limit for finding a node")] = "",
) -> int:
    """Run a command on a node, print its output, and exit with its exit code.

    Ctrl-C stops the command. It goes on if the connection is lost, and a drain lets it finish. Exits with 128 plus the
    number of the signal that killed the command, 7 if there is no room for it before --timeout, and 8 if no node can
    start it or it is evicted. It is never run twice.
    """
    session: Session = context.obj
    session.output()
    if not (command or image):
        raise UsageProblem("a command is required: rmctl run -- COMMAND [ARGUMENT]...")
    limit = seconds(timeout, "--timeout") if timeout else None
    bundle = target_named(BUNDLE, name or f"run-{secrets.token_hex(4)}")
    asked = {
        "pool": pool or (_pool_of(session, node) if node else _only_pool(session)),
        "deleteAfterSeconds": seconds(keep, "--keep"),
        "jobs": [
            {
                "jobName": JOB_NAME,
                **({"command": list(map(_verbatim, command))} if command else {}),
                **({"image": image} if image else {}),
                **({"node": node} if node else {}),
                "env": _environment(env or ()),
                "runToCompletion": True,
                "log": {"keepMiB": KEPT_MIB},
                "requirements": {
                    "requiredCapacity": cpu,
                    "requiredMemoryMiB": memory,
                    **({"requiredCores": cores} if cores else {}),
                    **({"devices": [{"class": "gpu", "count": gpus}]} if gpus else {}),
                    "onRuntimeFailure": "drop",
                },
            }
        ],
    }
    document = {"apiVersion": "rmctl/v1", "kind": BUNDLE.name, "metadata": {"name": bundle.name}, "spec": asked}
    session.client.send("POST", paths.collection(BUNDLE, session.project), document)
    if detach:
        out(str(bundle))
        say(session.scope_commands(f"Next: rmctl logs {bundle.name} -f"))
        return 0
    try:
        return _attend(session, bundle, limit)
    except KeyboardInterrupt:
        _delete(session, bundle)
        raise


def _only_pool(session: Session) -> str:
    pools = fetch_all(session, POOL).items
    return str(metadata(pools[0])["name"]) if len(pools) == 1 else "default"


def _pool_of(session: Session, node: str) -> str:
    return str(spec(fetch(session, target_named(NODE, node)))["pool"])


def _environment(words: Any) -> dict[str, str]:
    for word in words:
        if "=" not in word[1:]:
            raise UsageProblem(f'--env "{word}": must be NAME=VALUE')
    return {name: _verbatim(value) for name, value in (word.split("=", 1) for word in words)}


def _verbatim(text: str) -> str:
    """Escapes every `${`, so that the text reaches the command unchanged.

    The escape `$${` and references to addresses keep their meaning. Neither is of use in a shell.
    """
    return UNESCAPED.sub("$${", text)


def _attend(session: Session, bundle: Target, limit: float | None) -> int:
    """Wait until the command has started, print its output until it ends, and return its exit code."""
    job = Target(JOB, JobKey(bundle.name, ROLES[0], JOB_NAME).wire)
    try:
        _await_start(session, job, limit)
    except (Stalled, TimedOut):
        _delete(session, bundle)
        raise
    output, outage, patience = Output(session, job), Outage(session), None
    outage.end()
    while True:
        try:
            output.follow()
            found = fetch(session, job)
            outage.end()
            if status(found).get("phase") in ENDED:
                patience = patience or Deadline(OUTPUT_SECONDS)
                if _is_complete(output, patience):
                    output.print_stored_end()
                    return _check_output(output, _exit_code(found))
        except Unreachable as error:
            if output.printed > MOST_REPEATED:
                raise Unreachable(error.message, hint=f"the command goes on: rmctl logs {bundle.name} -f") from None
            outage.report(error)
        time.sleep(RETRY_SECONDS)


def _await_start(session: Session, job: Target, limit: float | None) -> None:
    """Say why the command waits. Raises TimedOut, and Stalled if no node can start it."""
    progress, why, previous = LineProgress(), "", None
    try:
        for change in watch(session, Topic(JOB, {"fieldSelector": f"metadata.name={job.name}"}), Deadline(limit)):
            if change.type == "SYNCED":
                continue
            if change.type == "DELETED":
                raise ServerRefused(404, "NotFound", f"{job} was deleted")
            state, cause = ready(change.document), blocker(change.document)
            if status(change.document).get("phase") in STARTED:
                return
            if found := stalled(change.document):
                raise Stalled(str((cause or found).get("message")))
            why, reason = state.message, cause.get("reason")
            # A delay is reported once, since its message changes with the progress of an image pull.
            if state.reason in BLOCKING or (reason in START_BLOCKERS and not reason == previous == "StartDelayed"):
                progress.update(str(job), why)
            previous = reason or previous
    except TimeoutError:
        raise TimedOut(f"the command has not started after {format_duration(limit or 0)}: {why}") from None


def _is_complete(output: Output, patience: Deadline) -> bool:
    """Whether all output was printed. After a restart of the server, a node may need some time to connect again."""
    if output.missing or output.cut:
        try:
            patience.left()
        except TimeoutError:
            if not output.cut:
                warn(f"{output.missing} did not return the end of the output")
        else:
            return False
    return True


def _check_output(output: Output, code: int) -> int:
    """The exit code of the command. Raises CliError if it is 0 although output is missing."""
    if not (output.lost or output.cut):
        return code
    amount = size_of(output.lost) if output.lost else "some"
    problem = f"{amount} of the command's output was lost: the node removed it before it was read"
    if output.cut:
        part = "beginning" if output.only_end else "end"
        problem = f"the {part} of the command's output was lost: {output.missing or 'the node'} did not return it"
    if code == 0:
        raise CliError(problem, hint="let the command write a file, or print less, as with gzip")
    warn(problem)
    return code


class Output:
    """Prints the output of a job: bytes as they are, or escaped on a terminal.

    `printed` is the place in the output that was reached, and `lost` counts the bytes before it that were missing.
    """

    def __init__(self, session: Session, job: Target) -> None:
        self._session = session
        self._path = f"{paths.item(job, session.project)}/log"
        self._attempt = ""
        self._line_open = False
        self.printed = 0
        self.lost = 0
        self.cut = False
        """Whether the server itself has too little of the output to go on."""
        self.only_end = False
        """Whether nothing but the end of the output was printed."""
        self.missing = ""
        """The nodes that did not return the output when it was last asked for."""

    def follow(self) -> None:
        """Print what was not printed yet, until the job ends or the server does. Raises Unreachable."""
        headers: dict[str, str] = {}
        at, self.cut = 0, False
        for part in stream_output(self._session, self._path, {"follow": "1", "untilEnd": "1"}, headers):
            attempt = headers.get("rmctl-log-attempt", self._attempt)
            if attempt != self._attempt:
                self._attempt, self.printed = attempt, 0
            if part == 0 or {"rmctl-log-stored", "rmctl-log-truncated"} <= headers.keys():
                self.cut = True  # the place of what follows is unknown, until the node returns the output itself
                break
            if isinstance(part, int):
                at += part
                self._skip_to(at)
            else:
                self._write(part[max(0, self.printed - at) :])
                at += len(part)
                self.printed = max(self.printed, at)
        self.missing = headers.get("rmctl-log-stored") or headers.get("rmctl-log-missing") or ""

    def print_stored_end(self) -> None:
        """If the node has returned nothing, print the whole lines of the end that the server has."""
        if self.cut and not self.printed:
            parts = stream_output(self._session, self._path, {}, {})
            end = b"".join(part for part in parts if isinstance(part, bytes))
            self._write(end.partition(b"\n")[2] or end)
            self.only_end = bool(end)

    def _skip_to(self, place: int) -> None:
        if place > self.printed:
            self.lost += place - self.printed
            self.printed = place
            self._write(b"\n" if self._line_open else b"")

    def _write(self, data: bytes) -> None:
        if not data:
            return
        self._line_open = not data.endswith(b"\n")
        if on_terminal():
            sys.stdout.write(safe_lines(data.decode("utf-8", "backslashreplace").replace("\r\n", "\n")))
        else:
            sys.stdout.buffer.write(data)
        sys.stdout.flush()


def _exit_code(job: Document) -> int:
    last = status(job).get("lastExit") or {}
    cause = last.get("cause") or legacy_cause(last.get("reason", ""), last.get("code"))  # older servers send none
    if cause in EVICTIONS:
        raise Stalled(
            f"the command was evicted before it finished, and is not run again: {last.get('reason') or cause}"
        )
    if cause == "outOfMemory":
        say(f"rmctl: {last.get('reason') or 'out of memory'}; --memory sets the limit")
    if last.get("signal"):
        say(f"rmctl: the command was killed by {signal_name(last['signal'])}")
        return 128 + int(last["signal"])
    if last.get("code") is None or (last["code"] == 0 and cause != "exited"):
        raise Stalled(ready(job).message)
    return int(last["code"])


def _delete(session: Session, bundle: Target) -> None:
    """Stop the command, and leave nothing of it."""
    session.client.close()  # the server may have closed the connection, which was idle meanwhile
    try:
        session.client.send(
            "DELETE", paths.item(bundle, session.project), {"kind": "DeleteOptions", "apiVersion": "v1"}
        )
    except CliError as error:
        say(session.scope_commands(f"rmctl: {error.message}; to stop the command: rmctl delete {bundle}"))
