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
from rmctl.cli.client.waiting import BLOCKING_REASONS, stalled_condition
from rmctl.cli.client.watching import RETRY_SECONDS, Deadline, Outage, Topic, watch
from rmctl.cli.errors import ApiStatusError, CliError, Stalled, TimedOut, Unreachable, UsageError
from rmctl.cli.output.durations import parse_duration
from rmctl.cli.output.progress import LineProgress
from rmctl.cli.output.terminal import on_terminal, out, print_info, safe_lines, warn
from rmctl.cli.views.wire import Document, blocker, metadata, ready, spec, status
from rmctl.resources.durations import format_duration
from rmctl.resources.names import ROLES, JobKey
from rmctl.resources.quantities import format_bytes
from rmctl.resources.records.exits import legacy_cause, signal_name

JOB_NAME = "run"
STARTED = ("running", "stopping", "completed", "dropped")
START_BLOCKERS = ("StartDelayed", "StartFailed", "EffectUnknown")
FINISHED = ("completed", "dropped")
EVICTIONS = ("evicted", "reclaimed", "preempted")
OUTPUT_TIMEOUT_SECONDS = 30.0
LOG_RETENTION_MIB = 2048
"""Matches a node's default total log space, so that no output is lost if stdout is consumed slowly."""
UNESCAPED = re.compile(r"(?<!\$)\$\{(?!(?:node\.address|job\.[-a-z0-9/]+\.(?:address|port|all))\})")
"""Matches a `${` that is neither escaped nor the start of an address reference."""
MAX_REPLAY_BYTES = 32 * 1024 * 1024
"""Resuming after a lost connection rereads the output from the start, so it is attempted only up to this size."""


def run(
    context: typer.Context,
    command: Annotated[
        list[str] | None, typer.Argument(metavar="-- COMMAND [ARGUMENT]...", help="the command to run")
    ] = None,
    name: Annotated[str, typer.Option(metavar="NAME", help="name of the bundle [default: run-NUMBER]")] = "",
    image: Annotated[
        str, typer.Option(metavar="IMAGE", help="container image to run in; without COMMAND, runs its default command")
    ] = "",
    pool: Annotated[
        str, typer.Option(metavar="POOL", help='pool to run in [default: the only pool, else "default"]')
    ] = "",
    node: Annotated[str, typer.Option(metavar="NODE", help="run only on this node")] = "",
    cpu: Annotated[float, typer.Option(metavar="VCPU", help="vCPU that the command needs")] = 0.5,
    memory: Annotated[int, typer.Option(metavar="MIB", min=0, help="memory that the command needs, in MiB")] = 0,
    cores: Annotated[int, typer.Option(metavar="N", min=0, help="number of logical CPUs to pin the command to")] = 0,
    gpus: Annotated[int, typer.Option(metavar="N", min=0, help="number of whole GPUs that the command needs")] = 0,
    env: Annotated[
        list[str] | None, typer.Option("--env", metavar="NAME=VALUE", help="environment variable; repeatable")
    ] = None,
    detach: Annotated[bool, typer.Option("--detach", help="do not wait for the command")] = False,
    keep: Annotated[str, typer.Option(metavar="DURATION", help="how long to retain the output after it exits")] = "1h",
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="how long to wait for a node")] = "",
) -> int:
    """Run a command on a node, print its output, and exit with its exit code.

    Ctrl-C stops the command. It keeps running if the connection is lost, and a drain allows it to finish. Exits with
    128 plus the signal number if the command is killed, 7 if it cannot be scheduled within --timeout, and 8 if no node
    can start it or it is evicted. The command is never run twice.
    """
    session: Session = context.obj
    session.output()
    if not (command or image):
        raise UsageError("a command is required: rmctl run -- COMMAND [ARGUMENT]...")
    timeout_seconds = parse_duration(timeout, "--timeout") if timeout else None
    bundle = target_named(BUNDLE, name or f"run-{secrets.token_hex(4)}")
    bundle_spec = {
        "pool": pool or (_pool_of(session, node) if node else _only_pool(session)),
        "deleteAfterSeconds": parse_duration(keep, "--keep"),
        "jobs": [
            {
                "jobName": JOB_NAME,
                **({"command": list(map(_verbatim, command))} if command else {}),
                **({"image": image} if image else {}),
                **({"node": node} if node else {}),
                "env": _environment(env or ()),
                "runToCompletion": True,
                "log": {"keepMiB": LOG_RETENTION_MIB},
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
    document = {"apiVersion": "rmctl/v1", "kind": BUNDLE.name, "metadata": {"name": bundle.name}, "spec": bundle_spec}
    session.client.send("POST", paths.collection(BUNDLE, session.project), document)
    if detach:
        out(str(bundle))
        print_info(session.scope_commands(f"Next: rmctl logs {bundle.name} -f"))
        return 0
    try:
        return _attach(session, bundle, timeout_seconds)
    except KeyboardInterrupt:
        _delete(session, bundle)
        raise


def _only_pool(session: Session) -> str:
    pools = fetch_all(session, POOL).items
    return str(metadata(pools[0])["name"]) if len(pools) == 1 else "default"


def _pool_of(session: Session, node: str) -> str:
    return str(spec(fetch(session, target_named(NODE, node)))["pool"])


def _environment(assignments: Any) -> dict[str, str]:
    for assignment in assignments:
        if "=" not in assignment[1:]:
            raise UsageError(f'--env "{assignment}": must be NAME=VALUE')
    return {name: _verbatim(value) for name, value in (assignment.split("=", 1) for assignment in assignments)}


def _verbatim(text: str) -> str:
    """Escape each `${` so that the text reaches the command unchanged.

    The `$${` escape and address references keep their meaning, since neither is useful in a shell.
    """
    return UNESCAPED.sub("$${", text)


def _attach(session: Session, bundle: Target, timeout_seconds: float | None) -> int:
    """Wait for the command to start, print its output until it exits, and return its exit code."""
    job = Target(JOB, JobKey(bundle.name, ROLES[0], JOB_NAME).wire)
    try:
        _await_start(session, job, timeout_seconds)
    except (Stalled, TimedOut):
        _delete(session, bundle)
        raise
    output, outage, output_deadline = OutputPrinter(session, job), Outage(session), None
    outage.end()
    while True:
        try:
            output.follow()
            document = fetch(session, job)
            outage.end()
            if status(document).get("phase") in FINISHED:
                output_deadline = output_deadline or Deadline(OUTPUT_TIMEOUT_SECONDS)
                if _is_complete(output, output_deadline):
                    output.print_stored_end()
                    return _check_output(output, _exit_code(document))
        except Unreachable as error:
            if output.printed > MAX_REPLAY_BYTES:
                hint = f"the command is still running: rmctl logs {bundle.name} -f"
                raise Unreachable(error.message, hint=hint) from None
            outage.report(error)
        time.sleep(RETRY_SECONDS)


def _await_start(session: Session, job: Target, timeout_seconds: float | None) -> None:
    """Wait for the command to start, reporting delays. Raises TimedOut, or Stalled if no node can start it."""
    progress, explanation, previous = LineProgress(), "", None
    try:
        for change in watch(
            session, Topic(JOB, {"fieldSelector": f"metadata.name={job.name}"}), Deadline(timeout_seconds)
        ):
            if change.type == "SYNCED":
                continue
            if change.type == "DELETED":
                raise ApiStatusError(404, "NotFound", f"{job} was deleted")
            state, cause = ready(change.document), blocker(change.document)
            if status(change.document).get("phase") in STARTED:
                return
            if stall := stalled_condition(change.document):
                raise Stalled(str((cause or stall).get("message")))
            explanation, reason = state.message, cause.get("reason")
            # A delay is reported once, since its message changes with the progress of an image pull.
            if state.reason in BLOCKING_REASONS or (
                reason in START_BLOCKERS and not reason == previous == "StartDelayed"
            ):
                progress.update(str(job), explanation)
            previous = reason or previous
    except TimeoutError:
        raise TimedOut(
            f"the command has not started after {format_duration(timeout_seconds or 0)}: {explanation}"
        ) from None


def _is_complete(output: OutputPrinter, deadline: Deadline) -> bool:
    """Return True once no more output is expected. After a server restart, the node may need time to reconnect."""
    if output.missing or output.truncated:
        try:
            deadline.remaining_seconds()
        except TimeoutError:
            if not output.truncated:
                warn(f"{output.missing} did not return the end of the output")
        else:
            return False
    return True


def _check_output(output: OutputPrinter, code: int) -> int:
    """Return the command's exit code. Raises CliError if the command succeeded but some output was lost."""
    if not (output.lost or output.truncated):
        return code
    amount = format_bytes(output.lost) if output.lost else "some"
    problem = f"{amount} of the command's output was lost: the node discarded it before it was read"
    if output.truncated:
        part = "beginning" if output.tail_only else "end"
        problem = f"the {part} of the command's output was lost: {output.missing or 'the node'} did not return it"
    if code == 0:
        raise CliError(problem, hint="redirect the output to a file, or reduce it with gzip")
    warn(problem)
    return code


class OutputPrinter:
    """Prints a job's output: raw bytes, or escaped text on a terminal.

    `printed` is the current offset in the output, and `lost` counts the missing bytes before that offset.
    """

    def __init__(self, session: Session, job: Target) -> None:
        self._session = session
        self._path = f"{paths.item(job, session.project)}/log"
        self._attempt = ""
        self._line_open = False
        self.printed = 0
        self.lost = 0
        self.truncated = False
        """True if streaming cannot continue, because the server has only part of the output."""
        self.tail_only = False
        """True if only the tail of the output was printed."""
        self.missing = ""
        """The nodes that did not return output for the last request."""

    def follow(self) -> None:
        """Print any new output until the job finishes or the server closes the stream. Raises Unreachable."""
        headers: dict[str, str] = {}
        offset, self.truncated = 0, False
        for part in stream_output(self._session, self._path, {"follow": "1", "untilEnd": "1"}, headers):
            attempt = headers.get("rmctl-log-attempt", self._attempt)
            if attempt != self._attempt:
                self._attempt, self.printed = attempt, 0
            if part == 0 or {"rmctl-log-stored", "rmctl-log-truncated"} <= headers.keys():
                self.truncated = True  # the offset is unknown until the node itself serves the output
                break
            if isinstance(part, int):
                offset += part
                self._skip_to(offset)
            else:
                self._write(part[max(0, self.printed - offset) :])
                offset += len(part)
                self.printed = max(self.printed, offset)
        self.missing = headers.get("rmctl-log-stored") or headers.get("rmctl-log-missing") or ""

    def print_stored_end(self) -> None:
        """If the node returned nothing, print the complete lines of the tail stored on the server."""
        if self.truncated and not self.printed:
            parts = stream_output(self._session, self._path, {}, {})
            tail = b"".join(part for part in parts if isinstance(part, bytes))
            self._write(tail.partition(b"\n")[2] or tail)
            self.tail_only = bool(tail)

    def _skip_to(self, offset: int) -> None:
        if offset > self.printed:
            self.lost += offset - self.printed
            self.printed = offset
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
            f"the command was evicted before it finished and will not be retried: {last.get('reason') or cause}"
        )
    if cause == "outOfMemory":
        print_info(f"rmctl: {last.get('reason') or 'out of memory'}; use --memory to raise the limit")
    if last.get("signal"):
        print_info(f"rmctl: the command was killed by {signal_name(last['signal'])}")
        return 128 + int(last["signal"])
    if last.get("code") is None or (last["code"] == 0 and cause != "exited"):
        raise Stalled(ready(job).message)
    return int(last["code"])


def _delete(session: Session, bundle: Target) -> None:
    """Stop the command and delete its bundle."""
    session.client.close()  # the server may have closed the idle connection
    try:
        session.client.send(
            "DELETE", paths.item(bundle, session.project), {"kind": "DeleteOptions", "apiVersion": "v1"}
        )
    except CliError as error:
        print_info(session.scope_commands(f"rmctl: {error.message}; to stop the command: rmctl delete {bundle}"))
