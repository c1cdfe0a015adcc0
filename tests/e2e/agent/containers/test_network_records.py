"""The agent's private networks against a real engine: crashes, shared engines, lost records and full ranges."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any

import pytest
from anyio import to_thread

from rmctl.agent.containers.addresses import MAX_JOBS, Endpoint
from rmctl.agent.containers.engine import Engine, EngineError
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.containers.purge import purge
from rmctl.agent.errors import NO_SUBNET, InvalidSpec, JobRejected
from rmctl.agent.jobs import networks
from rmctl.agent.jobs.containers import settings_of
from rmctl.agent.jobs.networks import PrivateNetworks
from rmctl.agent.start_request import PrivateNetwork, StartRequest
from rmctl.resources.records.effect import Applied, Deferred
from tests.support import container_engine
from tests.support.agent_world import World, attempt
from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, ContainerNode, a_container_node
from tests.support.waiting import until
from tests.unit.agent.orders import an_order

pytestmark = [pytest.mark.needs(*NETWORK_PROGRAMS), pytest.mark.anyio]
world = container_engine.world
FIRST, SECOND = "198.19.250.0/24", "198.19.251.0/24"
RANGE = IPv4Network("198.19.250.0/23")
DB, WEB = IPv4Address("198.19.250.2"), IPv4Address("198.19.250.3")
MEMBERS = {"db": ("db", "sql"), "web": ("web",)}
CRASHES = itertools.product(
    ("_write_record", "create_network", "remove_network"), ("before", "after"), ("start", "sweep")
)
CRASHES_IN_CI = {
    ("_write_record", "after", "start"),
    ("create_network", "after", "start"),
    ("create_network", "after", "sweep"),
    ("remove_network", "before", "sweep"),
}


class Crash(BaseException):
    pass


class Agent:
    """The networks of an agent that has just started. `running` holds its admitted instances."""

    def __init__(self, node: ContainerNode, data: Path, *running: StartRequest) -> None:
        data.mkdir(exist_ok=True)
        self.running = list(running)
        self.networks = PrivateNetworks(data, RANGE, ImageManager(f"unix:{node.socket}"), lambda: self.running)

    async def start(self, request: StartRequest) -> Endpoint:
        self.running.append(request)
        return await self.networks.join(request)


def a_request(job: str, bundle: str = "shop", members: dict[str, tuple[str, ...]] = MEMBERS) -> StartRequest:
    replica = f"{bundle}.primary"
    network = PrivateNetwork(replica, {f"{replica}.{name}": names for name, names in members.items()})
    return an_order(job=f"{replica}.{job}", image=IMAGE, private_network=network)


def subnets(node: ContainerNode) -> list[str]:
    return sorted(itertools.chain(*node.networks().values()))


def records(data: Path) -> list[Path]:
    return list(data.glob("networks/*"))


@pytest.fixture(scope="module")
def shared_node() -> Iterator[ContainerNode]:
    with a_container_node() as node:
        yield node


@pytest.fixture
def node(shared_node: ContainerNode) -> Iterator[ContainerNode]:
    yield shared_node
    with Engine(shared_node.socket) as engine:
        engine.remove_container("user")
        for name in shared_node.networks():
            engine.remove_network(name)


async def test_every_job_has_its_address_before_it_starts_and_after_an_agent_restart(node, tmp_path: Path) -> None:
    web = await Agent(node, tmp_path).start(a_request("web"))
    assert (web.address, web.aliases, web.hosts) == (WEB, ("web",), (("db", DB), ("sql", DB), ("web", WEB)))

    restarted = Agent(node, tmp_path, a_request("web"))
    await restarted.networks.sweep()
    db = await restarted.start(a_request("db", members={"cache": ("cache",), "db": ("db",)}))
    assert (db.network, db.address, db.hosts) == (web.network, DB, (("cache", WEB + 1), ("db", DB)))
    assert (restarted.networks.find_address(a_request("web")), node.networks()) == (WEB, {web.network: (FIRST,)})


async def test_a_name_that_several_jobs_share_is_left_to_dns(node, tmp_path: Path) -> None:
    second = await Agent(node, tmp_path).start(a_request("db-2", members={"db": ("db",), "db-2": ("db-2", "db")}))
    assert (second.aliases, second.hosts) == (("db-2", "db"), (("db-2", DB + 1),))


@pytest.mark.parametrize(
    ("step", "when", "next_step"),
    [pytest.param(*crash, marks=() if crash in CRASHES_IN_CI else pytest.mark.night) for crash in CRASHES],
)
async def test_a_crash_at_any_step_leaks_nothing(node, tmp_path: Path, step: str, when: str, next_step: str) -> None:
    owner = networks if step == "_write_record" else Engine
    real: Callable[..., Any] = getattr(owner, step)

    def crashing(*args: Any, **options: Any) -> None:
        if when == "after":
            real(*args, **options)
        raise Crash

    async def start_and_stop(agent: Agent) -> None:
        await agent.start(a_request("web"))
        agent.running.clear()
        await agent.networks.remove_unused()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, step, crashing)
        with pytest.raises(Crash):
            await start_and_stop(Agent(node, tmp_path))
    assert len(node.networks()) <= len(records(tmp_path)), "a network is recorded while it exists"

    agent = Agent(node, tmp_path)
    if next_step == "start":
        assert ((await agent.start(a_request("web"))).address, subnets(node)) == (WEB, [FIRST])
    else:
        await agent.networks.sweep()
        assert (subnets(node), records(tmp_path)) == ([], [])


async def test_agents_that_share_an_engine_keep_their_networks_apart(node, tmp_path: Path) -> None:
    ours, theirs = Agent(node, tmp_path / "ours"), Agent(node, tmp_path / "theirs")
    await ours.start(a_request("web"))
    other = await theirs.start(a_request("web"))
    assert subnets(node) == [FIRST, SECOND]

    shutil.rmtree(tmp_path / "ours")
    await Agent(node, tmp_path / "ours").networks.sweep()
    assert node.networks() == {other.network: (SECOND,)}


async def test_a_pruned_network_is_created_again_on_a_subnet_that_is_still_free(node, tmp_path: Path) -> None:
    agent = Agent(node, tmp_path)
    web = await agent.start(a_request("web"))
    with Engine(node.socket) as engine:
        engine.remove_network(web.network)
        assert await agent.start(a_request("web")) == web
        engine.remove_network(web.network)
        engine.create_network("theirs", FIRST, "198.19.250.1", {})
    assert (await agent.start(a_request("web"))).address == IPv4Address("198.19.251.3")
    assert node.networks() == {"theirs": (FIRST,), web.network: (SECOND,)}


async def test_a_full_range_rejects_the_job_until_a_network_is_unused(node, tmp_path: Path) -> None:
    agent = Agent(node, tmp_path)
    await agent.start(a_request("web", "one"))
    await agent.start(a_request("web", "two"))
    with pytest.raises(JobRejected, match=f"every /24 of the node's network range {RANGE} is in use") as rejection:
        await agent.start(a_request("web", "three"))
    assert rejection.value.code == NO_SUBNET

    agent.running.remove(a_request("web", "one"))
    assert (await agent.start(a_request("web", "three"))).address == WEB


async def test_a_full_subnet_rejects_the_job_and_too_many_members_are_invalid(node, tmp_path: Path) -> None:
    members = {f"job-{number}": (f"job-{number}",) for number in range(MAX_JOBS)}
    agent = Agent(node, tmp_path, a_request("web"))
    with pytest.raises(InvalidSpec, match="at most 253 jobs, got 255"):
        await agent.start(a_request("web", members=members | MEMBERS))
    with pytest.raises(JobRejected, match="is full until") as rejection:
        await agent.start(a_request("job-0", members=members))
    assert (rejection.value.code, subnets(node)) == (NO_SUBNET, [])


async def test_a_network_without_a_record_is_replaced_once_its_containers_are_gone(node, tmp_path: Path) -> None:
    web = await Agent(node, tmp_path).start(a_request("web"))
    records(tmp_path)[0].write_text('{"subnet": "damaged", "addresses": {}}')
    agent = Agent(node, tmp_path)
    with Engine(node.socket) as engine:
        engine.create_container("user", {"Image": IMAGE, "HostConfig": {"NetworkMode": web.network}})
        await agent.networks.sweep()
        with pytest.raises(EngineError, match="whose record was lost"):
            await agent.start(a_request("web"))
        engine.remove_container("user")
    assert await agent.start(a_request("web")) == web


async def test_an_address_has_one_instance_and_a_stopped_replica_loses_its_network(node, world: World) -> None:
    settings = {"engine": f"unix:{node.socket}"}
    job = world.job(image=IMAGE, command=["sleep", "1000"], network="private", hostNames={"web": ["web"]})
    second = attempt(job, 2)
    world.claim(second, "node-a")
    agent = await world.agent(
        first="from rmctl.agent.jobs import networks; networks.REMOVAL_INTERVAL_SECONDS = 0.1", **settings
    )
    assert isinstance(await world.send(job), Applied)
    await world.state(job, "ready")
    deferred = await world.send(second)
    assert (type(deferred), "still using the job's address" in str(deferred)) == (Deferred, True)
    assert len(node.networks()) == 1
    await world.stop(job, grace=0)
    await to_thread.run_sync(until, lambda: not node.networks())

    await agent.kill()
    with Engine(node.socket) as engine:
        engine.create_network("left-over", FIRST, "198.19.250.1", {"rmctl.agent": str(agent.data)})
    await world.agent(**settings)
    await to_thread.run_sync(until, lambda: not node.networks())


async def test_a_container_with_gpus_joins_its_network_through_podmans_native_api(node, tmp_path: Path) -> None:
    endpoint = await Agent(node, tmp_path).start(a_request("web"))
    settings = settings_of(an_order(command=("sleep", "1000")), {}, [], node.address, endpoint=endpoint)
    settings["HostConfig"]["DeviceRequests"] = []
    with Engine(node.socket) as engine:
        engine.create_container("user", settings | {"Image": IMAGE, "StopTimeout": 0})
        engine.start_container("user")
        script = "cat /sys/class/net/eth0/address; grep sql /etc/hosts; nslookup -type=a web. | grep 'Address: '"
        output = b"".join(data for _, data in engine.execute("user", ["sh", "-c", script])).decode()
    assert output.split() == ["02:42:c6:13:fa:03", str(DB), "sql", "Address:", str(WEB)]


def test_purging_a_directory_needs_no_network(node, tmp_path: Path) -> None:
    (tmp_path / "job" / "data").mkdir(parents=True)
    with Engine(node.socket) as engine:
        purge(engine, tmp_path / "job")
    assert (list(tmp_path.iterdir()), node.leftovers()) == ([], [])
