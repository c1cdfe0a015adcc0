"""Interactive commands, `run --fetch` and tunnels, with real containers and their networks."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import session_scenarios as scenarios
from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, ContainerFleet, a_container_fleet
from tests.support.job_streams import start_client
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS)
IN_CONTAINER = f"--image={IMAGE}"
ECHO = ["nc", "-ll", "-p", "7000", "-e", "cat"]
RESETS = 100 if os.environ.get("RMCTL_WHOLE") else 34


@pytest.fixture(scope="module")
def fleet() -> Iterator[ContainerFleet]:
    with a_container_fleet() as running:
        running.agent("box")
        yield running


def test_a_piped_command_reports_its_exit_code_and_logs_nothing(fleet: ContainerFleet) -> None:
    scenarios.check_pipe(fleet, IN_CONTAINER)


def test_killing_the_client_ends_the_shell(fleet: ContainerFleet) -> None:
    scenarios.check_killed_client(fleet, IN_CONTAINER)


@pytest.mark.night
def test_an_agent_restart_ends_the_job_without_repeating_the_command(fleet: ContainerFleet) -> None:
    scenarios.check_agent_restart(fleet, "box", (), IN_CONTAINER)


@pytest.mark.night
def test_a_drain_waits_for_an_interactive_command_and_an_eviction_ends_it(fleet: ContainerFleet) -> None:
    scenarios.check_drain(fleet, "box", IN_CONTAINER)


def ensure_database(fleet: ContainerFleet) -> None:
    job = {"jobName": "db", "image": IMAGE, "command": ECHO, "container": {"user": "1234"}, "stopGraceSeconds": 0}
    spec = {"network": "private", "jobs": [job | {"requirements": {"requiredCapacity": 0.1}}]}
    document = json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec})
    assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=document).code == 0


def test_a_port_on_a_private_network_is_forwarded_after_many_resets(fleet: ContainerFleet) -> None:
    ensure_database(fleet)
    with scenarios.forwarded(fleet, "shop/db", 7000) as (_, local):
        scenarios.check_resets(local, RESETS)


def test_like_has_the_user_and_the_private_network(fleet: ContainerFleet) -> None:
    ensure_database(fleet)
    result = fleet.rmctl("run", "-i", "--like=shop/db", "--", "sh", "-c", "id -u | nc db 7000")
    assert (result.code, result.out, result.err) == (0, "1234\n", "")


def test_a_user_other_than_root_can_write_results_to_fetch(fleet: ContainerFleet, tmp_path: Path) -> None:
    ensure_database(fleet)
    fleet.cwd = tmp_path
    result = fleet.rmctl("run", "--like=shop/db", "--fetch=uid", "--", "sh", "-c", "id -u >uid")
    fleet.cwd = None
    assert result.code == 0, result.err
    assert (tmp_path / "uid").read_text() == "1234\n"


def test_run_forwards_a_port_without_publishing_it_on_the_node_address(fleet: ContainerFleet) -> None:
    with start_client(fleet, "run", "-i", "--name=lab", "--port=:7000", IN_CONTAINER, "--", *ECHO) as client:
        local = scenarios.local_port(client.stderr.readline())
        until(lambda: scenarios.exchange(local, b"cell") == b"cell")
        assert "refused" in fleet.hosts["box"].fetch(7000)
    scenarios.await_last_exit(fleet, "lab")
