"""`rmctl server --dev KIND`: reconciles a custom kind in this terminal, on behalf of a running server."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from rmctl.cli.client.session import Session
from rmctl.cli.errors import UsageError
from rmctl.cli.output.terminal import out, print_info
from rmctl.controllers.definitions.files.discovery import DIRECTORY
from rmctl.controllers.definitions.files.loading import SUFFIX
from rmctl.controllers.definitions.runner.dev_session import serve
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.names import display_ref

PATH = "/apis/rmctl/v1/definitions/workbench"
BACKLOG = 64
TERMINAL_ENV_VARS = ("TERM", "PYTHONBREAKPOINT")
"""Terminal environment variables that a definition receives in development mode, but not on the server."""


def run_workbench(session: Session, kinds: Sequence[str]) -> int:
    """Run until Ctrl-C. Raises UsageError if the current directory has no definition of the kind."""
    files = {kind: Path.cwd() / ".rm" / DIRECTORY / f"{kind}{SUFFIX}" for kind in kinds}
    for kind, path in files.items():
        if not path.is_file():
            raise UsageError(f"--dev {kind}: {path} not found", hint=command("init resource-manager", kind))
    if len(files) != 1:
        raise UsageError("--dev accepts only one kind; use a separate terminal for each kind")
    ((kind, path),) = files.items()
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, socket.socket(socket.AF_UNIX) as listener:
        address = Path(directory) / "bench.sock"
        listener.bind(str(address))
        listener.listen(BACKLOG)
        request = {"kind": kind, "project": session.project, "file": str(path), "socket": str(address)}
        session.client.send("POST", PATH, request)
        session.client.close()
        print_info(
            f'reconciling {kind} in project "{session.project}" with {path}; press Ctrl-C to hand it back to the server'
        )
        os.chdir(path.parent)  # as on the server
        try:
            while True:
                connection, _ = listener.accept()
                serve(connection, path, Threads(), _print_result, _set_environment)
        except KeyboardInterrupt:
            print_info(f"the server is reconciling {kind} again")
    return 0


def _set_environment(environment: Mapping[str, str]) -> None:
    """Restrict the environment to what the definition receives on the server, so it cannot depend on anything else."""
    preserved = {name: os.environ[name] for name in TERMINAL_ENV_VARS if name in os.environ}
    os.environ.clear()
    os.environ.update({**environment, **preserved})


def _print_result(message: Document, result: Document) -> None:
    if message.get("do") != "reconcile":
        return
    metadata = message["resource"]["metadata"]
    name = display_ref(metadata["kind"], metadata["key"])
    if result.get("trace"):
        for line in str(result["trace"]).splitlines():
            print_info(line)
    if "failed" in result:
        outcome = f"failed: {result['failed']}"
    elif result.get("after") is None:
        outcome = "settled"
    else:
        outcome = f"requeued after {result['after']:g} s"
    out(f"{name} generation {metadata['generation']}: {outcome}")
