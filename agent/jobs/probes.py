"""Readiness and liveness probes, and the health that follows from their results."""

from __future__ import annotations

import errno
import os
import select
import signal
import subprocess
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from http.client import HTTPException
from pathlib import Path
from urllib.parse import urlsplit

import anyio
from anyio import to_thread

from rmctl.agent.http_client import fetch
from rmctl.agent.jobs.environment import url_host
from rmctl.agent.jobs.pinning import inherited_affinity
from rmctl.agent.order import Probe
from rmctl.agent.shim.processes import members, never_ready, not_alive, signal_each
from rmctl.agent.tasks import wait_in_thread

ANSWER_SECONDS = 5.0
END_SECONDS = 0.05
"""How long the killed processes of a probe get to end before those that have left its session are searched."""
END_ATTEMPTS = 20
"""A process cannot be found while it executes a program, and never if it clears its environment."""
SETTLING_SECONDS = 1.0
"""A job without a readiness probe is ready after this time."""
EAGER_SECONDS = 1.0
"""The longest pause between readiness probes before the job is ready, whatever its period."""
EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN, errno.ENOBUFS)
"""Errors that mean that the agent is out of descriptors, memory or processes."""


@dataclass(frozen=True)
class Inconclusive:
    """A probe that could not be run properly, which says nothing about the job."""

    reason: str


ProbeResult = str | Inconclusive | None
"""None for a success, or else why the job has failed the probe."""


@dataclass(frozen=True)
class ProbeTarget:
    """The folder, environment and address of a job. `port` is its first declared tcp port, or 0.

    `wrapper` is the beginning of a command line that runs the rest of it inside of the job's container. `missing`
    names secret variables of the job that `env` lacks. `cpus` are those that the job is pinned to.
    """

    folder: Path
    env: Mapping[str, str]
    address: str
    port: int
    wrapper: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    cpus: tuple[int, ...] = ()

    @property
    def missing_note(self) -> str:
        return f"{', '.join(self.missing)} not set, since an older agent started this job: restart the job"


async def run_probe(probe: Probe, target: ProbeTarget) -> ProbeResult:
    if probe.exec:
        result = await _exec(probe.exec, target)
        return (
            Inconclusive(f"{result}; {target.missing_note}") if isinstance(result, str) and target.missing else result
        )
    if probe.tcp:
        return await _tcp(target.address, probe.tcp)
    return await wait_in_thread(_http, probe.http, target)


async def _tcp(address: str, port: int) -> ProbeResult:
    try:
        with anyio.fail_after(ANSWER_SECONDS):
            await (await anyio.connect_tcp(address, port)).aclose()
    except TimeoutError:
        return f"tcp {port} timed out"
    except OSError as error:
        return _exhausted(error) or f"tcp {port} refuses connections"
    return None


def _http(url: str, target: ProbeTarget) -> ProbeResult:
    if url.startswith("/"):
        url = f"http://{url_host(target.address)}:{target.port}{url}"
    try:
        parts = urlsplit(url)
        address = (parts.hostname or target.address, parts.port or 80)
        path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        status, _ = fetch(address, "GET", path, {}, timeout_seconds=ANSWER_SECONDS, max_bytes=0)
    except TimeoutError:
        return f"{url} timed out"
    except (OSError, HTTPException, ValueError) as error:
        return _exhausted(error) or f"{url} cannot be read"
    return None if 200 <= status < 400 else f"{url} answers {status}"


async def _exec(argv: tuple[str, ...], target: ProbeTarget) -> ProbeResult:
    try:
        command = await to_thread.run_sync(ProbeCommand, argv, target)
    except (OSError, ValueError) as error:
        return _exhausted(error) or f"{argv[0]} cannot be run: {error}"
    code = None
    try:
        with anyio.move_on_after(ANSWER_SECONDS):
            code = await wait_in_thread(command.process.wait)
    finally:
        with anyio.CancelScope(shield=True):
            await to_thread.run_sync(command.end)
    if code is None:
        return f"{argv[0]} timed out"
    return None if code == 0 else f"{argv[0]} exited with {code}"


def _exhausted(error: BaseException) -> Inconclusive | None:
    for cause in (error, error.__cause__):  # anyio wraps the error of a connection attempt
        if isinstance(cause, OSError) and cause.errno in EXHAUSTED:
            return Inconclusive(f"the agent cannot run the probe: {cause.strerror}")
    return None


class ProbeCommand:
    """The command of a probe, with all processes that it starts.

    They inherit the end of a pipe, which shows cheaply whether one is left. They are then found by their session and a
    variable in their environment.
    """

    def __init__(self, argv: tuple[str, ...], target: ProbeTarget) -> None:
        """Start it. Raises OSError or ValueError."""
        nothing = subprocess.DEVNULL
        self._pipe, held = os.pipe()
        self._id = uuid.uuid4().hex
        try:
            with inherited_affinity(target.cpus):
                self.process = subprocess.Popen(
                    (*target.wrapper, *argv),
                    env={**target.env, "RM_PROBE": self._id},
                    cwd=target.folder,
                    stdin=nothing,
                    stdout=nothing,
                    stderr=nothing,
                    start_new_session=True,
                    pass_fds=(held,),
                )
        except BaseException:
            os.close(self._pipe)
            raise
        finally:
            os.close(held)

    def end(self) -> None:
        """Kill whatever still runs, and wait until it has ended."""
        if self.process.poll() is None or not self._nothing_runs(0):
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        for _ in range(END_ATTEMPTS):
            if self._nothing_runs(END_SECONDS):
                break
            signal_each(members(f"RM_PROBE={self._id}".encode()), signal.SIGKILL)
        os.close(self._pipe)

    def _nothing_runs(self, seconds: float) -> bool:
        """Whether all processes have closed the pipe, at the latest after so many seconds."""
        poller = select.poll()  # `select` fails for descriptors above 1023, which a busy agent has
        poller.register(self._pipe, select.POLLIN)
        return bool(poller.poll(seconds * 1000))


@dataclass(frozen=True)
class ProbeHealth:
    """The health of one instance.

    `misses` counts failed readiness probes in a row, `lively_misses` those of liveness. `detail` is the last failure;
    `failed` says why the instance must stop.
    """

    ready: bool = False
    not_ready: bool = False
    misses: int = 0
    lively_misses: int = 0
    failed: str = ""
    detail: str = ""
    lively: bool = False
    """Whether a liveness probe has succeeded once."""


def after_time(health: ProbeHealth, readiness: Probe | None, age: float) -> ProbeHealth:
    """The health after `age` seconds, without a new result."""
    if health.ready or health.failed:
        return health
    if readiness is None:
        return replace(health, ready=age >= SETTLING_SECONDS)
    if age >= readiness.grace_seconds:
        return replace(health, failed=never_ready(readiness.grace_seconds, health.detail))
    return health


def after_readiness_probe(health: ProbeHealth, probe: Probe, problem: ProbeResult) -> ProbeHealth:
    """The health after a readiness probe; `problem` is None if it succeeded. Failures never stop the instance."""
    if problem is None:
        return replace(health, ready=True, not_ready=False, misses=0, detail="")
    if isinstance(problem, Inconclusive):
        return health if health.ready else replace(health, detail=problem.reason)
    if not health.ready:
        return replace(health, detail=problem)
    misses = health.misses + 1
    return replace(health, misses=misses, not_ready=health.not_ready or misses >= probe.failures, detail=problem)


def after_liveness_probe(health: ProbeHealth, probe: Probe, problem: ProbeResult, age: float) -> ProbeHealth:
    """The health after a liveness probe; `failures` failed ones in a row stop the instance.

    Failures count only once the instance is ready, and before the first success only after `graceSeconds`.
    """
    if not health.ready:
        return replace(health, lively_misses=0)
    if problem is None:
        return replace(health, lively_misses=0, lively=True)
    if isinstance(problem, Inconclusive):
        return health
    if not health.lively and age < probe.grace_seconds:
        return replace(health, detail=problem)
    misses = health.lively_misses + 1
    failed = not_alive(problem) if misses >= probe.failures else health.failed
    return replace(health, lively_misses=misses, failed=failed, detail=problem)
