"""Runs a demo scenario on a server whose cloud providers are local mocks."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from shlex import quote
from typing import Any, NamedTuple, Protocol

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch_all
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.transport.address import parse_address
from rmctl.cli.demo.instances import POLL_SECONDS, Instances
from rmctl.cli.demo.processes import Processes
from rmctl.cli.demo.run import EXAMPLE_TIMEOUT_SECONDS, interrupt, print_events, print_resources, settle
from rmctl.cli.demo.workspace import check_unused, clear, free_port
from rmctl.cli.flags import Flags
from rmctl.cli.output.progress import open_progress
from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import out, print_info, safe
from rmctl.cli.views.wire import ready
from rmctl.resources.durations import format_duration

STEP_NAME_WIDTH = 11
Documents = list[dict[str, Any]]


class MockCloud(Protocol):
    name: str

    def serving(self) -> AbstractContextManager[str]:
        """Serve the provider's API on loopback, and yield its URL."""

    def configure(self, directory: Path, endpoint: str) -> str:
        """Write the credentials, and return the provider's table for the server's settings."""

    def sync(self) -> None:
        """Start an agent for each launched instance, and shut down each instance that is being terminated."""


class Scenario(NamedTuple):
    clouds: Sequence[Callable[[Instances], MockCloud]]
    play: Callable[[Session], bool]
    """Applies the examples and prints each step as it completes. Returns False if a step times out."""
    pools: Sequence[str]
    suggestions: Sequence[tuple[str, str]]
    """Commands to try, each with its purpose."""


def run_scenario(scenario: Scenario, *, once: bool, data: Path | None) -> int:
    """Run the demo until Ctrl-C and return 0.

    If `once` is true, exit after the last step, and return 1 if a step timed out.
    """
    data_dir = (data or Path(".demo")).absolute()
    address = f"unix:{data_dir}/rmctl.sock"
    parse_address(address)
    listen = f"127.0.0.1:{free_port(0)}"
    processes = Processes(data_dir, listen, out)
    instances = Instances(processes)
    clouds = [cloud(instances) for cloud in scenario.clouds]
    check_unused(data_dir)
    clear(data_dir)
    session = Session(Flags(server=address))
    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, interrupt)
    with ExitStack() as stack:
        stack.callback(processes.stop)
        try:
            settings = f'agentAddress = "unix:{data_dir}/agents.sock"\n'
            for cloud in clouds:
                endpoint = stack.enter_context(cloud.serving())
                out(f"{cloud.name} ready     {endpoint}")
                settings += cloud.configure(data_dir, endpoint)
            stack.enter_context(_syncing(clouds))
            processes.write_settings(settings)
            processes.start_server()
            out()
            session.client.send("DELETE", paths.item(Target(session.kind("pool"), "default"), session.project))
            succeeded = scenario.play(session)
            if once:
                for pool in scenario.pools:
                    settle(session, pool)
                print_resources(session)
                return 0 if succeeded else 1
            _print_suggestions(address, scenario.suggestions)
            print_events(session)
        except KeyboardInterrupt:
            print_info("Stopping the server, the instances and their jobs")
    return 0


@contextmanager
def _syncing(clouds: Sequence[MockCloud]) -> Iterator[None]:
    stopping = threading.Event()

    def sync() -> None:
        while not stopping.wait(POLL_SECONDS):
            for cloud in clouds:
                cloud.sync()

    thread = threading.Thread(target=sync, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()


def await_step(session: Session, name: str, step: Callable[[Documents, Documents], str]) -> bool:
    """Poll until `step` returns a non-empty summary of the jobs and nodes, then print it."""
    deadline = time.monotonic() + EXAMPLE_TIMEOUT_SECONDS
    with open_progress(lines=False) as progress:
        while time.monotonic() < deadline:
            jobs, nodes = (fetch_all(session, session.kind(kind), {}).items for kind in ("job", "node"))
            text = step(jobs, nodes)
            if text:
                break
            progress.update(name, next((ready(resource).message for resource in (*jobs, *nodes)), ""))
            time.sleep(POLL_SECONDS)
    if not text:
        print_info(f"{name}: timed out after {format_duration(EXAMPLE_TIMEOUT_SECONDS)}")
        return False
    out(f"{name.ljust(STEP_NAME_WIDTH)}  {safe(text)}")
    return True


def names_of(items: Documents) -> str:
    return ", ".join(sorted(item["metadata"]["name"] for item in items))


def _print_suggestions(address: str, commands: Sequence[tuple[str, str]]) -> None:
    out()
    out("Try this in a second terminal, in the same directory:")
    out()
    out(f"  export RMCTL_SERVER={safe(quote(address))}")
    for line in table_lines([(command, f"# {purpose}") for command, purpose in commands]):
        out(f"  {line}")
    out()
    out("Following events. Press Ctrl-C to stop everything.")
    out()
