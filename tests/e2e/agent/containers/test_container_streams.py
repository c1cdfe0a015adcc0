"""`rmctl exec` in a container, through a real server, agent and Podman."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support import stream_scenarios as scenarios
from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, a_container_fleet
from tests.support.fleet import SLEEPER, Fleet
from tests.support.job_streams import find_processes, start_client
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS)
JOB = "box/main"
SECRET = "a-secret-of-the-container"
BOX = SLEEPER.replace("NAME", "box") + f"      image: {IMAGE}\n      secretEnv: {{KEY: {{secret: box, key: key}}}}\n"


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_container_fleet() as fleet:
        fleet.agent("node")
        assert fleet.rmctl("secret", "set", "box", "key", stdin=SECRET).code == 0
        applied = fleet.rmctl("apply", "-f", "-", "--wait", stdin=BOX)
        assert applied.code == 0, applied.err
        yield fleet


def test_data_that_contains_a_secret_arrives_intact(fleet: Fleet) -> None:
    scenarios.check_tail(fleet, JOB, mib=8, secret=SECRET)


def test_the_detach_keys_and_the_end_of_input_reach_the_command(fleet: Fleet) -> None:
    scenarios.check_end_of_input(fleet, JOB)


def test_unread_input_never_truncates_the_output_silently(fleet: Fleet) -> None:
    scenarios.check_unread_input(fleet, JOB, may_fail=True)


def test_a_shell_has_a_terminal(fleet: Fleet) -> None:
    scenarios.check_terminal(fleet, JOB)


def test_the_command_dies_with_its_client(fleet: Fleet) -> None:
    scenarios.check_orphans(fleet, JOB, with_unread_input=False)


@pytest.mark.night
def test_the_command_dies_with_the_agent(fleet: Fleet) -> None:
    seconds = scenarios.a_long_sleep()
    with start_client(fleet, "exec", JOB, "--", "sleep", seconds) as client:
        until(lambda: find_processes(seconds))
        fleet.kill_agent("node")
        assert client.finish()[0] != 0
    until(lambda: not find_processes(seconds))
    fleet.restart_agent("node")
    until(lambda: fleet.rmctl("exec", JOB, "--", "true").code == 0)


def test_a_shell_ends_with_its_container(fleet: Fleet) -> None:
    manifest = SLEEPER.replace("NAME", "brief") + f"      image: {IMAGE}\n      stopGraceSeconds: 0\n"
    assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=manifest).code == 0
    scenarios.check_stop_under_a_shell(fleet, "brief/main")
