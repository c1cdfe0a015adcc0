"""Real agents start, monitor, stop and adopt real jobs."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import pytest

from rmctl.agent.hardware.inventory import architecture
from rmctl.agent.jobs.handover import socket_path
from rmctl.controllers.providers.agent_commands import ExecJob
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Applied, Rejected
from rmctl.resources.version import VERSION
from rmctl.store import nodes, resources
from tests.fixtures.processes import agent_world  # noqa: F401
from tests.support.agent_world import World, a_world, alive, attempt, file_probe, gone
from tests.support.waiting import until

pytestmark = pytest.mark.anyio


async def test_a_job_runs_becomes_ready_and_reports_its_exit_code(world: World):
    """The job exits once the file that it is waiting for appears in its working directory."""
    await world.agent()
    job = world.job(command=["sh", "-c", "while [ ! -e go ]; do sleep 0.05; done; exit 7"])
    response = await world.send(job)
    ready = await world.state(job, "ready")
    assert response == Applied(job.effect, {"pid": ready.pid})
    (world.work(job) / "go").touch()
    exited = await world.state(job, "exited")
    assert (exited.code, exited.signal, exited.reason, exited.ran_seconds >= 1) == (7, None, "", True)


async def test_the_hello_that_redeems_the_token_creates_the_node(world: World):
    """The node gets its pool, zone and capabilities."""
    await world.agent("node-a", capabilities=["nvenc"], zone="zone-a", address="127.0.0.11")
    with world.store.read() as tx:
        node = resources.get(tx, Ref("node", "node-a"))
        facts = nodes.facts(tx, "node-a")
    assert (node.spec.pool, node.spec.zone) == ("local", "zone-a")
    assert dict(node.labels) == {
        "rmctl/cap.nvenc": "1",
        "rmctl/driver.arch": architecture(),
        "rmctl/driver.batch": VERSION,
        "rmctl/driver.container-groups": VERSION,
        "rmctl/driver.container-limits": VERSION,
        "rmctl/driver.container-options": VERSION,
        "rmctl/driver.control": VERSION,
        "rmctl/driver.edge": VERSION,
        "rmctl/driver.env-references": VERSION,
        "rmctl/driver.http-probes": VERSION,
        "rmctl/driver.streams": VERSION,
        "rmctl/driver.traffic": VERSION,
        "rmctl/driver.volumes": VERSION,
        "rmctl/driver.process": VERSION,
        "rmctl/driver-kind.process.command": "1",
    }
    assert facts is not None
    assert (facts.inventory.capacity_milli, facts.inventory.cores, facts.inventory.capabilities) == (
        4000,
        4,
        ("nvenc",),
    )
    assert (facts.inventory.address, facts.inventory.memory_mib > 0) == ("127.0.0.11", True)


async def test_an_agent_that_never_joined_asks_for_a_token(world: World):
    agent = await world.agent("node-a", token="", wait=False)
    assert await agent.ended() == 3
    assert "RM_JOIN_TOKEN=$(rmctl node token node-a)" in agent.log_text


async def test_the_ready_line_shows_the_node_inventory(world: World):
    agent = await world.agent("node-c", capabilities=["nvenc"], zone="zone-c", address="127.0.0.13")
    await world.until(lambda _tx: "ready" in agent.log_text)
    assert agent.log_text.splitlines()[0] == "rmctl agent ready   node-c  4 vCPU  zone-c  127.0.0.13  nvenc"


@pytest.mark.req("B94")
async def test_an_agent_with_an_invalid_token_is_rejected_and_exits(world: World):
    agent = await world.agent("node-a", token="not-a-token-that-was-ever-issued", wait=False)
    assert await agent.ended() == 3
    assert agent.log_text.splitlines()[-1].startswith("rmctl: error: UNAUTHENTICATED: ")
    assert "not-a-token" not in agent.log_text


async def test_an_agent_that_was_killed_adopts_its_jobs(world: World):
    """The pid and instance stay the same, and the exit is still reported."""
    agent = await world.agent()
    job = world.job(command=["sh", "-c", "while [ ! -e go ]; do sleep 0.05; done; exit 4"])
    await world.send(job)
    before = await world.state(job, "ready")
    await agent.kill()
    restarted = await world.agent()
    await world.until(lambda _tx: "adopted" in restarted.log_text)
    adopted = await world.state(job, "ready")
    assert (adopted.pid, alive(adopted.pid)) == (before.pid, True)
    (world.work(job) / "go").touch()
    assert (await world.state(job, "exited")).code == 4


@pytest.mark.parametrize("directory", ["node-a", "node-a-new"])
async def test_an_agent_that_lost_its_data_stops_old_instances_before_reporting_their_exit(
    world: World, directory: str
):
    """This includes a child that left the session and cleared its environment. Other nodes are unaffected."""
    agent = await world.agent()
    await world.agent("node-b")
    script = "(setsid env -i sleep 1000 & echo $! > new; mv new stray); sleep 1000"
    job = world.job(command=["sh", "-c", script], readiness=file_probe("stray"))
    other = world.job("node-b", command=["sleep", "1000"])
    await world.send(job)
    await world.send(other, "node-b")
    before = await world.state(job, "ready")
    neighbour = await world.state(other, "ready")
    stray = int((world.work(job) / "stray").read_text())
    await agent.kill()
    shutil.rmtree(agent.data)
    await world.agent(data=str(world.directory / directory), token=world.join_token("node-a"), wait=False)
    ended = await world.state(job, "exited")
    assert (ended.reason, alive(before.pid), alive(stray)) == ("lost with the agent's state", False, False)
    assert alive(neighbour.pid)


async def test_an_agent_reports_a_removed_data_directory_and_rejects_starts_but_not_stops(world: World):
    agent = await world.agent()
    job = world.job(command=["sleep", "1000"])
    await world.send(job)
    running = await world.state(job, "ready")
    shutil.rmtree(agent.data)
    await world.until(lambda tx: "is missing" in nodes.facts(tx, "node-a").inventory.problem)
    await anyio.to_thread.run_sync(until, lambda: world.connections.connected("node-a"))  # the Hello is stored first
    response = await world.send(world.job(command=["sleep", "1000"]))
    assert isinstance(response, Rejected)
    assert response.code == "JOB_REJECTED_NO_FOLDER"
    await world.stop(job)
    await world.state(job, "exited")
    assert not alive(running.pid)


async def test_an_exit_while_the_agent_is_down_is_reported_with_its_actual_time(world: World):
    agent = await world.agent()
    job = world.job(command=["sh", "-c", "while [ ! -e go ]; do sleep 0.05; done; date +%s.%N > end; exit 5"])
    await world.send(job)
    running = await world.state(job, "running", "ready")
    await agent.kill()
    (world.work(job) / "go").touch()
    await gone(running.pid)
    await world.agent()
    ended = await world.state(job, "exited")
    assert ended.code == 5
    assert ended.at == pytest.approx(float((world.work(job) / "end").read_text()), abs=60)


async def test_sigterm_stops_the_agent_but_not_its_jobs(world: World):
    agent = await world.agent()
    job = world.job(command=["sleep", "1000"])
    await world.send(job)
    running = await world.state(job, "running", "ready")
    agent.process.terminate()
    assert (await agent.ended(), alive(running.pid)) == (0, True)


async def test_a_stop_terminates_the_job_and_all_its_descendants(world: World):
    """This includes a grandchild in its own session with an empty environment."""
    await world.agent()
    script = "(setsid env -i sleep 1000 & echo $! > new; mv new stray); sleep 1000"
    job = world.job(command=["sh", "-c", script], readiness=file_probe("stray"))
    await world.send(job)
    await world.state(job, "ready")
    stray = int((world.work(job) / "stray").read_text())
    assert alive(stray)
    assert await world.stop(job) == Applied(f"{job.job_uid}:stop/1/1")
    ended = await world.state(job, "exited")
    assert (ended.signal, ended.reason, alive(ended.pid), alive(stray)) == (15, "stopped as asked", False, False)


async def test_a_program_that_daemonizes_is_stopped_with_a_reason(world: World):
    await world.agent()
    job = world.job(command=["sh", "-c", "setsid sh -c ': >up; exec sleep 1000' & until [ -e up ]; do :; done"])
    await world.send(job)
    ended = await world.state(job, "exited")
    assert (ended.code, ended.reason) == (0, "it left 1 process running in the background, which rmctl stopped")


async def test_a_daemon_that_exec_has_left_behind_stops_with_its_job(world: World):
    await world.agent()
    job = world.job(command=["sleep", "1000"])
    await world.send(job)
    script = "setsid sh -c 'echo $$ >new; mv new pid; exec sleep 1000' & until [ -e pid ]; do sleep 0.01; done"
    await world.send(ExecJob("exec", job.instance, ("sh", "-c", script), 60.0))
    daemon = int((world.work(job) / "pid").read_text())
    assert alive(daemon)
    await world.stop(job)
    await world.state(job, "exited")
    assert not alive(daemon)


async def test_a_job_that_ignores_sigterm_is_killed_after_the_grace_period(world: World):
    await world.agent()
    script = "trap '' TERM; touch deaf; while :; do sleep 0.1; done"
    job = world.job(command=["sh", "-c", script], stopGraceSeconds=0.5, readiness=file_probe("deaf"))
    await world.send(job)
    await world.state(job, "ready")
    await world.stop(job)
    assert (await world.state(job, "exited")).signal == 9


async def test_children_are_terminated_when_the_main_process_exits(world: World):
    await world.agent()
    job = world.job(command=["sh", "-c", "sleep 1000 & echo $! > child; exit 0"])
    await world.send(job)
    assert (await world.state(job, "exited")).code == 0
    assert not alive(int((world.work(job) / "child").read_text()))


async def test_a_job_whose_shim_dies_is_killed_and_reported(world: World):
    await world.agent()
    script = "sleep 1000 & echo $! > new; mv new child; wait"
    job = world.job(command=["sh", "-c", script], readiness=file_probe("child"))
    await world.send(job)
    running = await world.state(job, "ready")
    os.kill(world.shim(job), signal.SIGKILL)
    ended = await world.state(job, "exited")
    child = int((world.work(job) / "child").read_text())
    assert (ended.signal, ended.reason, alive(running.pid), alive(child)) == (9, "its shim was killed", False, False)


async def test_a_duplicate_command_is_executed_once(world: World):
    """This holds across an agent restart. A duplicate with different content is rejected."""
    agent = await world.agent()
    job = world.job(command=["sh", "-c", "echo start >> starts; sleep 1000"], readiness=file_probe("starts"))
    first = await world.send(job)
    await world.state(job, "ready")
    assert await world.send(job) == first
    await agent.kill()
    await world.agent()
    assert await world.send(job) == first
    rejected = await world.send(replace(job, fingerprint="another"))
    assert isinstance(rejected, Rejected)
    assert rejected.code == "EFFECT_FINGERPRINT_DIFFERS"
    assert (world.work(job) / "starts").read_text() == "start\n"


async def test_a_start_that_arrives_after_its_stop_is_rejected(world: World):
    await world.agent()
    job = world.job(command=["touch", "ran"])
    await world.stop(job)
    response = await world.send(job)
    assert isinstance(response, Rejected)
    assert response.code == "JOB_REJECTED_CANCELLED"
    assert not world.work(job).exists()


@pytest.mark.req("F213")
async def test_a_start_is_rejected_if_a_declared_port_is_in_use(world: World):
    await world.agent(address="127.0.0.11")
    with socket.socket() as other:
        other.bind(("127.0.0.11", 0))
        other.listen()
        port = f"{other.getsockname()[1]}/tcp"
        response = await world.send(world.job(requirements={"requiredHostPorts": [port]}, command=["true"]))
    assert response == Rejected(f"{port} at 127.0.0.11: Address already in use", "JOB_REJECTED_PORT_TAKEN")


@pytest.mark.req("F213")
async def test_the_same_port_at_another_nodes_address_is_free(world: World):
    await world.agent(address="127.0.0.12")
    with socket.socket() as other:
        other.bind(("127.0.0.11", 0))
        other.listen()
        port = f"{other.getsockname()[1]}/tcp"
        response = await world.send(world.job(requirements={"requiredHostPorts": [port]}, command=["true"]))
    assert isinstance(response, Applied)


@pytest.mark.req("F406")
async def test_a_start_that_exceeds_the_nodes_capacity_is_rejected(world: World):
    await world.agent()
    assert isinstance(
        await world.send(world.job(requirements={"requiredCapacity": 3}, command=["sleep", "100"])), Applied
    )
    response = await world.send(world.job(requirements={"requiredCapacity": 1.5}, command=["true"]))
    assert response == Rejected("1 of 1.5 vCPU free", "JOB_REJECTED_NO_CAPACITY")


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        (
            {"command": ["no-such-program"]},
            Rejected("no-such-program: No such file or directory", "JOB_REJECTED_NO_PROGRAM"),
        ),
        ({"command": ["/etc"]}, Rejected("/etc: Permission denied", "JOB_REJECTED_NO_PROGRAM")),
        (
            {"command": ["true", "${param.nope}"]},
            Rejected("command[1]: unknown reference ${param.nope}", "JOB_REJECTED_INVALID_SPEC"),
        ),
        (
            {"image": "busybox:1"},
            Rejected("image busybox:1: this node has no container engine", "JOB_REJECTED_NO_RUNTIME"),
        ),
        (
            {"command": ["true"], "runAs": "root"},
            Rejected("runAs: this node can only run jobs as the agent's user", "JOB_REJECTED_INVALID_SPEC"),
        ),
    ],
)
async def test_an_unrunnable_job_is_rejected_and_leaves_no_files(world: World, fields: Any, expected: Rejected):
    agent = await world.agent()
    assert await world.send(world.job(**fields)) == expected
    assert list((agent.data / "instances").iterdir()) == []


@pytest.mark.req("B53")
async def test_a_job_gets_its_own_environment_and_not_the_agents(world: World):
    """Arguments are passed literally, apart from the expansion of references."""
    os.environ["SECRET_OF_THE_AGENT"] = "x"
    try:
        await world.agent(address="127.0.0.11")
    finally:
        del os.environ["SECRET_OF_THE_AGENT"]
    args = ["$(id)", ";id", "`id`", "${param.bit-rate}k at ${node.address}", "$${kept}"]
    script = 'env > env.tmp; printf "%s\\n" "$@" > words; mv env.tmp env'
    job = world.job(
        command=["sh", "-c", script, "sh", *args],
        parameters={"bit-rate": 4500, "live": True, "share": 0.5},
        env={"WHERE": "http://${node.address}/", "PATH": os.environ["PATH"]},
    )
    await world.send(job)
    await world.state(job, "exited")
    actual_env = dict(line.split("=", 1) for line in (world.work(job) / "env").read_text().splitlines())
    inherited = {name for name in os.environ if name in ("HOME", "USER", "LANG", "TZ") or name.startswith("LC_")}
    expected_env = {
        "RM_JOB": job.job.replace(".", "/"),
        "RM_INSTANCE": job.instance,
        "RM_ATTEMPT": "1",
        "RM_MEMBER": "1",
        "RM_RUNTIME_ROLE": "primary",
        "NORSK_RUNTIME_ROLE": "primary",
        "RM_NODE": "node-a",
        "RM_NODE_ADDRESS": "127.0.0.11",
        "RM_JOB_SOCKET": str(socket_path(world.directory / "node-a", job.instance)),
        "RM_PARAM_BIT_RATE": "4500",
        "RM_PARAM_LIVE": "true",
        "RM_PARAM_SHARE": "0.5",
        "WHERE": "http://127.0.0.11/",
    }
    assert {name: actual_env.get(name) for name in expected_env} == expected_env
    assert set(actual_env) - set(expected_env) - inherited <= {"PATH", "PWD", "OLDPWD", "SHLVL", "_"}
    expected = ["$(id)", ";id", "`id`", "4500k at 127.0.0.11", "${kept}"]
    assert (world.work(job) / "words").read_text().splitlines() == expected


async def test_the_log_tail_keeps_the_last_64_kib_of_any_bytes(world: World):
    await world.agent()
    script = r"""
import sys
sys.stdout.buffer.write(b"first\n" + b"x" * 200_000 + b"\xff\xfe\x00last")
"""
    job = world.job(command=[sys.executable, "-c", script])
    await world.send(job)
    tail = await world.tail(job, lambda text: text.endswith(b"last"))
    assert (len(tail.text), tail.text[-8:], tail.truncated) == (65536, b"x\xff\xfe\x00last", True)


async def test_the_log_tail_follows_a_running_job_and_retains_the_previous_attempt(world: World):
    await world.agent()
    job = world.job(command=["sh", "-c", "echo attempt $RM_ATTEMPT; [ $RM_ATTEMPT = 2 ] && sleep 1000"])
    await world.send(job)
    await world.state(job, "exited")
    second = attempt(job, 2)
    await world.send(second)
    await world.tail(second, lambda text: text == b"attempt 2\n")
    with world.store.read() as tx:
        retained = [(tail.attempt, tail.text) for tail in nodes.list_log_tails(tx, job.job_uid)]
    assert retained == [(2, b"attempt 2\n"), (1, b"attempt 1\n")]


async def test_a_restarted_server_receives_the_reports_that_it_missed(world: World):
    await world.agent()
    job = world.job(command=["sh", "-c", "while [ ! -e go ]; do sleep 0.05; done; echo over; exit 6"])
    await world.send(job)
    running = await world.state(job, "ready")
    await world.stop_serving()
    (world.work(job) / "go").touch()
    await gone(running.pid)
    await world.open()
    ended = await world.state(job, "exited")
    assert (ended.code, ended.pid) == (6, running.pid)
    await world.tail(job, lambda text: text == b"over\n")


async def test_a_second_agent_cannot_use_the_same_data_directory(world: World):
    first = await world.agent()
    second = await world.agent(wait=False)
    assert await second.ended() == 5
    owner = f"another agent (pid {first.process.pid}) is using {first.data}"
    assert second.log_text.splitlines()[-1] == f"rmctl: error: {owner}: stop it, or use another data directory"


async def test_an_agent_in_a_copied_data_directory_leaves_the_original_jobs_alone(world: World):
    first = await world.agent()
    job = world.job(command=["sleep", "1000"])
    await world.send(job)
    running = await world.state(job, "ready")
    await anyio.run_process(["cp", "-a", first.data, world.directory / "node-b"], check=False)
    second = await world.agent("node-b", wait=False)
    assert (await second.ended(), alive(running.pid)) == (5, True)
    assert f"{second.data} is a copy of a data directory whose jobs are still running" in second.log_text
    shutil.rmtree(second.data)


async def test_a_replaced_instance_is_stopped_when_its_node_reconnects(world: World):
    """By then the job has a newer instance on another node."""
    agent = await world.agent()
    job = world.job(command=["sleep", "1000"])
    await world.send(job)
    running = await world.state(job, "ready")
    await agent.kill()
    world.move_on(job, "elsewhere-1-2")
    await world.agent()
    ended = await world.state(job, "exited")
    assert (ended.reason, alive(running.pid)) == ("this instance is no longer needed", False)


async def test_a_deleted_job_leaves_nothing_on_its_node(tmp_path: Path):
    """This holds whether the node is notified immediately or on reconnect. Another job's directory is unaffected."""
    async with a_world(tmp_path, heartbeat_seconds=0.2) as world:
        agent = await world.agent()
        jobs = [world.job(command=["touch", "made"]) for _ in range(3)]
        for job in jobs:
            await world.send(job)
            await world.state(job, "exited")
        notified, missed, retained = (world.work(job) for job in jobs)
        world.delete(jobs[0])
        await world.until(lambda _tx: not notified.exists())
        await agent.kill()
        world.delete(jobs[1])
        await world.agent()
        instances = agent.data / "instances"  # they are removed last
        await world.until(lambda _tx: {path.name for path in instances.iterdir()} == {jobs[2].instance})
        assert (missed.exists(), (retained / "made").exists()) == (False, True)


async def test_the_working_directory_persists_across_attempts(world: World):
    await world.agent()
    job = world.job(command=["sh", "-c", "echo $RM_ATTEMPT >> attempts"])
    for number in (1, 2, 3, 4):
        await world.send(attempt(job, number))
        await world.state(attempt(job, number), "exited")
    assert (world.work(job) / "attempts").read_text() == "1\n2\n3\n4\n"
