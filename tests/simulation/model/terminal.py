"""Runs a command line through the real CLI and the real HTTP API, in process, and writes only to a draft."""

from __future__ import annotations

import asyncio
import io
import itertools
import shlex
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, redirect_stderr, redirect_stdout
from functools import cache, partial
from http.client import HTTPResponse
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NoReturn
from unittest import mock
from uuid import UUID

import typer
from starlette.applications import Starlette

from rmctl.api.http import app
from rmctl.api.http.services import ServerInfo, Services
from rmctl.cli import flags, typer_app
from rmctl.cli.client.session import Session
from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.contexts import Context
from rmctl.cli.client.transport.http import ApiClient
from rmctl.cli.command_table import VERBS
from rmctl.cli.commands import volume as volume_commands
from rmctl.cli.errors import CliError, UsageError
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.explanation import explain
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.copies import Snapshot
from rmctl.resources.resource import ManagedResource
from rmctl.resources.version import VERSION
from rmctl.store import resources
from rmctl.store.db.outage import WriteOutage
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft

if TYPE_CHECKING:
    from tests.simulation.world import World

ADDRESS = ServerAddress("unix", "simulation")
READING_VERBS = frozenset({"describe", "edit", "events", "explain", "get", "logs", "tasks", "top", "why"})
"""These have found their subject with the first response, after which they would print, follow or open an editor."""
WRITING_VERBS = frozenset(
    {"delete", "drain", "effects", "label", "migrate", "migration", "node", "patch", "promote", "protect", "reconcile"}
    | {"requeue", "restart", "resume", "scale", "start", "stop", "switch", "uncordon", "undo", "volume"}
)
"""Any other verb is only parsed, because it may act on the machine that runs the simulation. So is `node address`."""
PLACEHOLDERS = frozenset({"NAME", "NODE", "JOB", "KEY", "FILE", "REF", "JSON", "ID"})
"""A command with one of these is a pattern for the user to fill in, so it is only parsed."""


class Accepted(BaseException):
    """Ends a command at the point from which it would only wait for the outcome."""


class Terminal:
    """An administrator's terminal. Its commands see the committed state, and neither change it nor take any time.

    The server previews nothing, which would take longer than the run.
    """

    def __init__(self, world: World, outage: WriteOutage | None = None) -> None:
        self._world = world
        self._threads = InlineThreads()
        services = Services(
            store=mock.Mock(
                ["subscribe"], server="", directory=None, address="", outage=outage, publishing=nullcontext()
            ),
            now=lambda: world.scheduler.now,
            server=ServerInfo(VERSION, 1, "", world.scheduler.now),
            stop=lambda: None,
            token=lambda: "token",
            explain=lambda tx, job: explain(FleetReader(tx, world.server.manager.fleet.copy(), 0.0), job),
        )
        with mock.patch.object(app, "Threads", return_value=self._threads):
            self._app = app.build(services)

    def get(self, tx: Tx, path: str) -> Any:
        self._threads.begin(tx)
        with self._connected(lambda: False):
            return ApiClient(ADDRESS).get(path)

    def refusal(self, tx: Tx, *lines: str) -> str:
        """Run the commands in order, on one draft. Returns the first error, or an empty string."""
        self._threads.begin(tx)
        for line in lines:
            try:
                with _a_user_who_agrees(), mock.patch.object(volume_commands, "_snapshots", self._list_backups):
                    self._run(line)
            except Accepted:
                self._follow_up(line)
            except CliError as error:
                return " ".join(error.lines())
        return ""

    def outcome(self, tx: Tx, line: str, ref: Ref) -> ManagedResource[Any, Any] | None:
        """Return the resource as the command would leave it, whether or not the command is accepted."""
        self.refusal(tx, line)
        return resources.find(self._threads.draft or tx, ref)

    def _run(self, line: str) -> None:
        options, verb, words = flags.split(shlex.split(line, comments=True)[1:])
        if verb not in VERBS:
            raise UsageError(f"unknown verb {verb}")
        _parse(verb, tuple(words))
        is_pattern = any(word.rpartition("/")[2] in PLACEHOLDERS for word in words)
        if is_pattern or verb not in READING_VERBS | WRITING_VERBS or (verb, *words[:1]) == ("node", "address"):
            return
        session = Session(options)
        session.context, session.addresses, session.now = Context(), [ADDRESS], lambda: self._world.scheduler.now
        writes = self._threads.writes
        words = [word for word in words if word != "-w"]  # a watch would wait for a missing resource to appear
        with (
            self._connected(lambda: verb in READING_VERBS or self._threads.writes > writes),
            mock.patch.object(typer_app, "build", _build),
        ):
            if code := typer_app.call(verb, words, session):
                raise CliError(f"it exits with {code}")

    def _follow_up(self, line: str) -> None:
        """No controller runs on a draft, so record for the next command that a node has been declared lost."""
        if line.startswith("rmctl node lost "):
            node = resources.get(self._threads.draft, Ref("node", line.split()[3]))
            resources.replace_status(self._threads.draft, node, updated(node.status, phase="lost", given_up=True))

    def _list_backups(self, session: Session, target: Any, _node: str | None) -> list[Snapshot]:
        """Stands in for the stream from a node that reads the repository."""
        volume = resources.get(self._threads.snapshot, Ref("volume", target.name, target.project or session.project))
        return [snapshot for snapshot, _ in self._world.storage.snapshots.get(volume.repository, ())]

    def _connected(self, is_accepted: Callable[[], bool]) -> AbstractContextManager[object]:
        """Connect every client to the API, including those that a command creates for itself."""
        connection = partial(Connection, self._app, is_accepted)
        return mock.patch.multiple(ApiClient, _connect=staticmethod(connection), stream_blocks=_accept, upgrade=_accept)


class InlineThreads:
    """Stands in for the API's thread pools. A dry run gets a copy of the draft."""

    def __init__(self) -> None:
        self.writes = 0
        self._uuids = (str(UUID(int=number)) for number in itertools.count(1))

    def begin(self, snapshot: Tx) -> None:
        self.snapshot = snapshot
        self.draft: Draft | None = None

    def _new_draft(self) -> Draft:
        return Draft(self.snapshot, self._uuids.__next__, lambda: None)

    def _copy_draft(self) -> Draft:
        copy = self._new_draft()
        for written in () if self.draft is None else self.draft.cache.drafted.values():
            for ref, resource in written.items():
                copy.cache.record_write(ref, resource)
        return copy

    async def read(self, fn: Callable[[Tx], Any]) -> Any:
        return fn(self.snapshot)

    async def write(self, fn: Callable[[Tx], Any], *, dry_run: bool = False, **_scheduling: object) -> Any:
        if dry_run:
            return fn(self._copy_draft())
        self.draft = self.draft or self._new_draft()
        result = fn(self.draft)
        self.writes += 1
        return result


class Connection:
    """Stands in for an HTTP connection. `is_accepted` says whether a successful response ends the command."""

    sock = None

    def __init__(self, application: Starlette, is_accepted: Callable[[], bool]) -> None:
        self._app, self._is_accepted = application, is_accepted

    def request(self, method: str, target: str, body: bytes | None, headers: Mapping[str, str]) -> None:
        path, _, query = target.partition("?")
        if self._is_accepted():  # the response will not be read, so only its subject must exist
            path = path.removesuffix("/why")
        scope = {"type": "http", "method": method, "path": path, "query_string": query.encode(), "scheme": "http"}
        scope["headers"] = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        self._received = b""

        async def receive() -> dict[str, Any]:
            return {"type": "http.request", "body": body or b""}

        async def send(message: dict[str, Any]) -> None:
            if message["type"] == "http.response.start":
                fields = b"".join(b"%s: %s\r\n" % (name, value) for name, value in message["headers"])
                self._received = b"HTTP/1.1 %d -\r\n%s\r\n" % (message["status"], fields)
            self._received += message.get("body", b"")

        with closing(asyncio.new_event_loop()) as loop:
            loop.run_until_complete(self._app(scope, receive, send))

    def getresponse(self) -> HTTPResponse:
        response = HTTPResponse(SimpleNamespace(makefile=lambda _mode: io.BytesIO(self._received)))
        response.begin()
        if response.status < 400 and self._is_accepted():
            raise Accepted
        return response

    def close(self) -> None:
        pass


def _accept(*_args: object, **_options: object) -> NoReturn:
    raise Accepted


_build = cache(typer_app.build)


@cache
def _parse(verb: str, words: tuple[str, ...]) -> None:
    command = _build(verb)
    if words and words[0] in getattr(command, "commands", {}):
        command, words = command.commands[words[0]], words[1:]
    elif words and hasattr(command, "commands") and not words[0].startswith("-"):
        raise UsageError(f"{verb} has no subcommand {words[0]}")
    try:
        command.make_context(f"rmctl {verb}", list(words))
    except typer.TyperException as error:
        raise UsageError(error.format_message()) from None


class Agreeing(io.StringIO):
    def isatty(self) -> bool:
        return True

    def readline(self, _size: int = -1) -> str:
        return "y\n"


@contextmanager
def _a_user_who_agrees() -> Iterator[None]:
    with mock.patch("sys.stdin", Agreeing()), redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        yield
