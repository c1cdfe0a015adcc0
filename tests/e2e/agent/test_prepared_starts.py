"""Two-phase starts: the first phase holds capacity and ports, and the second starts the process."""

from __future__ import annotations

import socket
from dataclasses import replace

import pytest

from rmctl.agent.errors import NOT_PREPARED, PORT_TAKEN
from rmctl.agent.files.secret_memory import SecretMemory
from rmctl.controllers.providers.agent_commands import StartJob, StartPrepared
from rmctl.resources.records.effect import NO_CAPACITY, STOPPED_FIRST, Applied, Rejected
from tests.fixtures.processes import agent_world  # noqa: F401
from tests.support.agent_world import World

pytestmark = [pytest.mark.anyio, pytest.mark.req("F407")]
COMMAND = ["sh", "-c", 'echo "$WORD" >> starts; exec sleep 1000']


def prepared(job: StartJob) -> StartJob:
    return replace(job, prepare=True, effect=f"{job.job_uid}:prepare/1/1")


def begin(job: StartJob) -> StartPrepared:
    return StartPrepared(f"{job.job_uid}:begin/1/1", "f3", job.instance)


async def test_a_prepared_instance_holds_capacity_and_starts_on_command(world: World):
    await world.agent(capacity=2.0)
    job = world.job(
        command=COMMAND, secretEnv={"WORD": {"secret": "s", "key": "k"}}, requirements={"requiredCapacity": 1.5}
    )
    job = replace(job, secrets={"WORD": "hush"})
    assert isinstance(await world.send(prepared(job)), Applied)
    held = await world.state(job, "prepared")
    assert (held.pid, world.work(job).exists()) == (None, False)
    rejected = await world.send(world.job(command=COMMAND, requirements={"requiredCapacity": 1}))
    assert isinstance(rejected, Rejected)
    assert rejected.code == NO_CAPACITY
    assert await world.send(prepared(job)) == Applied(f"{job.job_uid}:prepare/1/1")
    started = await world.send(begin(job))
    running = await world.state(job, "ready")
    assert started == Applied(f"{job.job_uid}:begin/1/1", {"pid": running.pid})
    assert (world.work(job) / "starts").read_text() == "hush\n"
    assert await world.send(begin(job)) == started


async def test_a_prepared_instance_that_is_stopped_never_runs(world: World):
    await world.agent()
    job = world.job(command=COMMAND)
    await world.send(prepared(job))
    await world.state(job, "prepared")
    assert isinstance(await world.stop(job), Applied)
    exited = await world.state(job, "exited")
    assert (exited.reason, exited.pid, exited.code, world.work(job).exists()) == ("stopped as asked", None, None, False)
    late = await world.send(begin(job))
    assert isinstance(late, Rejected)
    assert not world.work(job).exists()


async def test_a_stop_that_arrives_before_the_start_survives_an_agent_restart(world: World):
    agent = await world.agent()
    job = world.job(command=COMMAND)
    assert isinstance(await world.stop(job), Applied)
    responses = [await world.send(prepared(job)), await world.send(begin(job))]
    await agent.kill()
    await world.agent()
    responses += [await world.send(prepared(job)), await world.send(begin(job))]
    rejection = Rejected("this instance was already stopped", STOPPED_FIRST)
    assert responses == [rejection] * 4
    assert not world.work(job).exists()


async def test_a_stopped_prepared_instance_does_not_start_after_an_agent_restart(world: World):
    agent = await world.agent()
    job = world.job(command=COMMAND)
    await world.send(prepared(job))
    await world.stop(job)
    await world.state(job, "exited")
    await agent.kill()
    await world.agent()
    response = await world.send(begin(job))
    assert response == Rejected("this instance was already stopped", STOPPED_FIRST)
    assert not world.work(job).exists()


async def test_a_prepared_instance_holds_its_ports(world: World):
    await world.agent(address="127.0.0.24")
    requirements = {"requiredHostPorts": ["8123/tcp"]}
    job = world.job(command=COMMAND, requirements=requirements)
    await world.send(prepared(job))
    response = await world.send(world.job(command=COMMAND, requirements=requirements))
    assert response == Rejected(f"8123/tcp is already declared by {job.job}", PORT_TAKEN)


async def test_a_prepared_instance_survives_an_agent_restart_and_its_secrets_stay_off_the_disk(world: World):
    agent = await world.agent(capacity=2.0)
    job = world.job(
        command=COMMAND, secretEnv={"WORD": {"secret": "s", "key": "k"}}, requirements={"requiredCapacity": 1.5}
    )
    job = replace(job, secrets={"WORD": "hush-hush"})
    await world.send(prepared(job))
    await world.state(job, "prepared")
    await agent.kill()
    assert [path for path in agent.data.rglob("*") if path.is_file() and b"hush-hush" in path.read_bytes()] == []
    agent = await world.agent(capacity=2.0)
    rejected = await world.send(world.job(command=COMMAND, requirements={"requiredCapacity": 1}))
    assert rejected.code == NO_CAPACITY
    assert isinstance(await world.send(begin(job)), Applied)
    running = await world.state(job, "ready")
    await agent.kill()
    await world.agent(capacity=2.0)
    assert await world.send(begin(job)) == Applied(f"{job.job_uid}:begin/1/1", {"pid": running.pid})
    assert (world.work(job) / "starts").read_text() == "hush-hush\n"


async def test_a_prepared_instance_exits_if_its_in_memory_state_is_lost(world: World):
    agent = await world.agent()
    job = world.job(command=COMMAND)
    await world.send(prepared(job))
    await world.state(job, "prepared")
    await agent.kill()
    SecretMemory(agent.data).sweep(())
    await world.agent()
    exited = await world.state(job, "exited")
    assert (exited.reason, exited.pid) == ("lost with the agent's state", None)
    response = await world.send(begin(job))
    assert isinstance(response, Rejected)
    assert response.code == NOT_PREPARED


async def test_a_prepared_instance_exits_if_its_port_is_taken_before_it_starts(world: World):
    await world.agent(address="127.0.0.23")
    with socket.socket() as taken:
        taken.bind(("127.0.0.23", 0))
        port = taken.getsockname()[1]
        job = world.job(command=COMMAND, requirements={"requiredHostPorts": [f"{port}/tcp"]})
        await world.send(prepared(job))
        await world.state(job, "prepared")
        response = await world.send(begin(job))
    assert isinstance(response, Rejected)
    assert response.code == PORT_TAKEN
    await world.state(job, "exited")
