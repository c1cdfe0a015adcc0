"""Jobs are unaffected by an agent restart, and inherit no process state from the agent."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import anyio
import pytest

from rmctl.controllers.providers.agent_commands import ExecJob, StartJob
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import Applied
from tests.fixtures.processes import agent_world  # noqa: F401
from tests.support.agent_world import World, alive

pytestmark = [pytest.mark.anyio]

SECRET = "correct-horse-battery"
CHECK = 'echo "$${#PW}" >> probed; test -n "$PW"'
PROBE = {"exec": ["sh", "-c", CHECK], "periodSeconds": 0.1, "failures": 1}
WITHOUT_ENVIRONMENT = ["env", "-i", "sleep", "1000"]
"""Like Redis and nginx, this command hides its initial environment from /proc."""
LEGACY_PIPE = """
import os
from rmctl.agent.jobs import launch
def pipe(data):
    read, write = os.pipe()
    os.write(write, data)
    os.close(write)
    return read
launch.memory_file = pipe
"""
"""Earlier releases passed the start request through a pipe."""
HOSTILE_START = """
import os, signal
for name in ("SIGQUIT", "SIGHUP", "SIGUSR1", "SIGCHLD"):
    signal.signal(getattr(signal, name), signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR2})
for module, name in ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal")):
    vars(module).pop(name, None)
"""
SHOW_SIGNALS = ["grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status"]
NO_SIGNALS = "SigBlk:\t0000000000000000\nSigIgn:\t0000000000000000\n"


async def start_with_secret(world: World, command: list[str]) -> StartJob:
    job = replace(world.job(command=command, readiness=PROBE, liveness=PROBE), secrets={"PW": SECRET})
    assert isinstance(await world.send(job), Applied)
    await world.state(job, "ready")
    return job


async def next_probes(world: World, job: StartJob) -> set[int]:
    """Return the secret lengths observed by the next few probes."""
    path = anyio.Path(world.work(job) / "probed")
    await path.write_text("")
    with anyio.fail_after(60):
        while len(lengths := (await path.read_text()).split()) < 6:  # noqa: ASYNC110 - another process writes
            await anyio.sleep(0.05)
    return set(map(int, lengths))


async def run(world: World, job: StartJob, *argv: str) -> Document:
    response = await world.send(ExecJob("exec", job.instance, argv, 30.0))
    assert isinstance(response, Applied)
    return response.detail


async def test_probes_and_exec_keep_their_environment_across_a_restart_without_a_server(world: World):
    agent = await world.agent(first="import os; os.environ['TZ'] = 'first'")
    job = await start_with_secret(world, WITHOUT_ENVIRONMENT)
    before = await world.state(job, "ready")
    await agent.kill()
    await world.stop_serving()
    await world.agent(wait=False, first="import os; os.environ['TZ'] = 'second'")
    assert await next_probes(world, job) == {len(SECRET)}
    await world.open()
    await world.until(lambda _tx: world.facts.arrivals["node-a"])
    assert (await run(world, job, "sh", "-c", 'echo "$TZ ${#PW} $PW"'))["output"] == b"first 21 ***\n"
    after = await world.state(job, "ready")
    assert (after.pid, after.ready) == (before.pid, True)
    assert [path for path in agent.data.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()] == []


async def test_jobs_of_an_older_agent_survive_the_upgrade_even_if_their_secrets_are_gone(world: World):
    agent = await world.agent(first=LEGACY_PIPE)
    plain = await start_with_secret(world, ["sleep", "1000"])
    hidden = await start_with_secret(world, WITHOUT_ENVIRONMENT)
    await agent.kill()
    await world.agent()
    assert (await next_probes(world, plain), await next_probes(world, hidden)) == ({len(SECRET)}, {0})
    for job in (plain, hidden):
        adopted = await world.state(job, "ready", "stopping", "exited")
        assert (adopted.state, adopted.ready, alive(adopted.pid)) == ("ready", True, True)
    warning = b"rmctl: warning: PW not set because an older agent started this job: restart the job\n"
    assert [(await run(world, job, "true"))["error"] for job in (plain, hidden)] == [b"", warning]


async def test_an_unready_job_stays_unready_across_an_agent_restart(world: World):
    agent = await world.agent()
    probe = {"exec": ["sh", "-c", "test ! -e sick || { test ! -e hang || sleep 4; false; }"], "periodSeconds": 0.05}
    job = world.job(command=["sleep", "1000"], readiness=probe)
    await world.send(job)
    await world.state(job, "ready")
    (world.work(job) / "sick").touch()
    (unready,) = await world.until(lambda tx: [instance for instance in world.instances(tx, job) if not instance.ready])
    await agent.kill()
    (world.work(job) / "hang").touch()
    await world.agent()
    adopted = await world.state(job, "ready")
    assert (adopted.ready, adopted.not_ready_detail) == (False, unready.not_ready_detail)


async def test_jobs_probes_and_exec_start_with_default_signals_on_a_python_without_optional_functions(world: World):
    await world.agent(first=HOSTILE_START)
    probe = {"exec": ["cp", "/proc/self/status", "probe"]}
    job = world.job(command=["sleep", "1000"], readiness=probe)
    await world.send(job)
    ready = await world.state(job, "ready")
    for status in (Path(f"/proc/{ready.pid}/status"), world.work(job) / "probe"):
        assert NO_SIGNALS in status.read_text()
    assert (await run(world, job, *SHOW_SIGNALS))["output"] == NO_SIGNALS.encode()
    assert (await run(world, job, "false"))["code"] == 1
    await world.stop(job)
    assert (await world.state(job, "exited")).signal == 15
