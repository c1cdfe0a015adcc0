"""A real agent below `MIN_VERSION` keeps its jobs, and gets no new work until it is upgraded or drained."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.compatibility.releases import output, released, unpack
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_servers import aws_settings, boot, launches
from tests.support.cloud_sites import Ec2, served
from tests.support.cloud_stage import SeededClock
from tests.support.elastic_fleet import a_tier
from tests.support.fleet import SLEEPER, Fleet, a_fleet
from tests.support.http_serving import a_document
from tests.support.lan import Lan
from tests.support.traffic_scenarios import HOST, OWN
from tests.support.waiting import until

OLD = "0.6.0"
AGENT_FLAGS = ("--capacity", "4", "--no-gpus", "--engine", "none")


def status_of(fleet: Fleet, target: str) -> Any:
    return json.loads(output(fleet, "get", target, "-o", "json"))["status"]


def process_of(fleet: Fleet, job: str) -> tuple[str, int, bool]:
    status = status_of(fleet, job)
    return status["phase"], status["pid"], psutil.pid_exists(status["pid"])


def await_reason(fleet: Fleet, target: str, reason: str) -> str:
    def read() -> Any:
        conditions = status_of(fleet, target).get("conditions", ())
        return next((each for each in conditions if each["type"] == "Ready"), {"reason": ""})

    return str(until(read, lambda ready: ready["reason"] == reason)["message"])


def stop(process: Any) -> None:
    process.popen.terminate()
    process.popen.wait()


@pytest.mark.slow
def test_an_old_agent_keeps_its_job_and_gets_new_work_once_it_is_upgraded() -> None:
    job = "job/first/primary/main"
    with a_fleet() as current, released(OLD, current) as old:
        current.nodes.append("box")
        server = old.server()
        agent = old.agent("box", *AGENT_FLAGS)
        output(old, "apply", "-f", "-", "--wait", stdin=SLEEPER.replace("NAME", "first"))
        before = process_of(old, job)
        stop(server)
        current.server()

        assert await_reason(current, "node/box", "AgentTooOld").endswith("Upgrade it with `rmctl setup`")
        output(current, "apply", "-f", "-", stdin=SLEEPER.replace("NAME", "second"))
        current.await_creation("job/second/primary/main")
        output(current, "wait", "job/second/primary/main", "--for=condition=Unschedulable")
        assert "running an old agent" in current.rmctl("why", "job/second/primary/main").out
        assert "the agent on box is too old" in current.rmctl("exec", job, "--", "true").err
        assert "the agent on box is too old" in current.rmctl("logs", job).err
        assert process_of(current, job) == before

        stop(agent)
        current.restart_agent("box", *AGENT_FLAGS)
        await_reason(current, "job/second/primary/main", "Running")
        assert process_of(current, job) == before


@contextmanager
def running_release(fleet: Fleet) -> Iterator[None]:
    """Have the processes that start in the meantime run the old release."""
    environment = fleet.environment
    fleet.environment = {**environment, "PYTHONPATH": str(unpack(OLD)), "PYTHONSAFEPATH": "1"}
    try:
        yield
    finally:
        fleet.environment = environment


def a_site(text: str, node: str, port: int) -> Any:
    job = a_job_entry(
        command=["/usr/bin/python3", "-m", "http.server", str(port)],
        files={"index.html": {"text": text}},
        node=node,
        readiness={"tcp": port, "periodSeconds": 0.5},
        requirements={"requiredCapacity": 0.1, "requiredHostPorts": [f"{port}/tcp"]},
        routes=[OWN],
    )
    return a_bundle(job, pool="default")


@pytest.mark.night
@pytest.mark.needs("root", "ip", "haproxy")
@pytest.mark.timeout(300)
def test_an_old_edge_node_keeps_serving_and_follows_a_backend_to_another_node() -> None:
    proxy = "job/rmctl-edge/primary/a"
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, ExitStack() as stack:
        lan = Lan(Path(directory))
        stack.callback(lan.end)
        with running_release(lan):
            lan.start_server()
            edge = lan.join("a", "edge=yes").ip
        with running_release(lan), lan.on(lan.hub):
            lan.apply("edge", "edge", {"nodes": "edge=yes"})
            lan.set_certificate("lan", HOST)
            lan.apply("bundle", "shop", a_site("shop", "a", 8101), "--wait")
            before = process_of(lan, proxy)
        until(lambda: lan.fetch(edge, HOST)[:2], (200, "shop").__eq__)

        stop(lan.serving)
        lan.start_server()
        await_reason(lan, "node/a", "AgentTooOld")
        lan.ok("wait", "bundle/shop")
        assert lan.fetch(edge, HOST)[:2] == (200, "shop")

        lan.join("b")
        lan.apply("bundle", "shop", a_site("moved", "b", 8200), "--wait")
        until(lambda: lan.fetch(edge, HOST)[:2], (200, "moved").__eq__)
        assert process_of(lan, proxy) == before

        lan.stop_agent("a")
        lan.start_agent("a")
        await_reason(lan, "node/a", "Connected")
        assert lan.fetch(edge, HOST)[:2] == (200, "moved")


@pytest.mark.night
@pytest.mark.timeout(300)
def test_a_drain_replaces_an_instance_with_an_old_agent() -> None:
    job = "job/app/primary/web"
    site = Ec2(SeededClock())
    with a_fleet() as current, released(OLD, current) as old, served(site) as endpoint:
        settings = current.directory / "server.toml"
        address = f'agentAddress = "unix:{current.directory}/agents.sock"'
        settings.write_text(f'{address}\n{aws_settings(current.directory)}endpoint = "{endpoint}"\n')
        server = old.server("--config", str(settings))
        pool = a_document("pool", "local", {"tiers": [a_tier(machine={"image": "ami-12c6146b"})]})
        for document in (pool, a_document("bundle", "app", a_bundle())):
            output(old, "apply", "-f", "-", stdin=json.dumps(document))
        node = boot(old, until(lambda: launches(site))[0])
        current.nodes.append(node)
        output(old, "wait", job)
        before = process_of(old, job)
        stop(server)
        current.server("--config", str(settings))

        assert await_reason(current, f"node/{node}", "AgentTooOld").endswith(f"`rmctl drain {node}`")
        assert (process_of(current, job), len(launches(site))) == (before, 1)

        output(current, "drain", node, "--no-wait")
        replacement = boot(current, until(lambda: launches(site)[1:])[0])
        until(
            lambda: status_of(current, job),
            lambda status: (status.get("node"), status["phase"]) == (replacement, "running"),
        )
        until(lambda: len(site.world.live_instances), (1).__eq__)
        assert not psutil.pid_exists(before[1])
