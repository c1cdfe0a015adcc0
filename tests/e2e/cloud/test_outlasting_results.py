"""The results of runs outlast their cloud instance, with a real server, and a real agent as that instance."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.compatibility.releases import output, released
from tests.support.cloud_servers import aws_settings, boot, launches
from tests.support.cloud_sites import Ec2, served
from tests.support.cloud_stage import SeededClock
from tests.support.elastic_fleet import a_tier
from tests.support.fleet import Fleet, a_fleet
from tests.support.http_serving import a_document
from tests.support.waiting import until

pytestmark = pytest.mark.slow
RUN = ("run", "--detach", "--pool=local", "--cpu=0.1")
FIT = """
seq 40000; mkdir -p out/empty; echo 42 >out/result.csv; echo odd >'out/a b\u00e9'; ln -s /etc/hostname out/link
mkfifo pipe; truncate -s 1G data; truncate -s 63M out/model; truncate -s 2M weights; echo changed >edited; exit 3
"""
TASK = 'echo "task ${task.index}"; echo "loss ${task.index}" >"$RM_TASK_DIR/loss"; echo all >shared'


@contextmanager
def an_elastic_fleet() -> Iterator[tuple[Fleet, Ec2]]:
    site = Ec2(SeededClock())
    with a_fleet() as fleet, served(site) as endpoint:
        settings = fleet.directory / "server.toml"
        address = f'agentAddress = "unix:{fleet.directory}/agents.sock"'
        settings.write_text(f'{address}\n{aws_settings(fleet.directory)}endpoint = "{endpoint}"\n')
        fleet.server("--config", str(settings))
        tier = a_tier(machine={"image": "ami-12c6146b"}, idleSeconds=1)
        output(fleet, "apply", "-f", "-", stdin=json.dumps(a_document("pool", "local", {"tiers": [tier]})))
        yield fleet, site


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """A fleet whose only instance has run `fit` and `sweep`, and has been terminated since."""
    sent = tmp_path_factory.mktemp("sent")
    (sent / "edited").write_text("original\n")
    with (sent / "input").open("wb") as file:
        file.truncate(63 * 2**20)
    with an_elastic_fleet() as (fleet, site):
        output(fleet, *RUN, "--name=fit", f"--send={sent}", "--", "sh", "-c", FIT)
        user_data = until(lambda: launches(site))[0]
        output(fleet, *RUN, "--name=sweep", "--array=1-3%2", "--keep=2d", "--", "sh", "-c", TASK)
        boot(fleet, user_data)
        until(lambda: not site.world.live_instances)
        yield fleet


def test_the_whole_output_remains(fleet: Fleet) -> None:
    everything = fleet.rmctl("logs", "fit", "--all")
    assert everything.err == ""
    assert everything.out.split() == [str(number) for number in range(1, 40001)]
    assert output(fleet, "logs", "fit", "--tail=2") == "39999\n40000\n"
    assert len(output(fleet, "logs", "fit", "--tail=30000").split()) == 30000
    assert output(fleet, "logs", "fit", "--timestamps", "--tail=1").endswith("40000\n")
    task = fleet.rmctl("logs", "sweep", "--task=2")
    assert (task.out, task.err) == ("task 2\n", "")


def test_the_smaller_files_remain(fleet: Fleet, tmp_path: Path) -> None:
    copied = fleet.rmctl("cp", "fit/run:.", str(tmp_path))
    assert copied.code == 0, copied.err
    assert '"." may be incomplete; not copied from' in copied.err
    names = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*"))
    assert names == ["edited", "out", "out/a b\u00e9", "out/empty", "out/link", "out/result.csv", "weights"]
    assert (tmp_path / "edited").read_text() == "changed\n"
    assert (tmp_path / "out/link").readlink() == Path("/etc/hostname")
    output(fleet, "cp", "fit/run:out/result.csv", str(tmp_path / "one"))
    assert (tmp_path / "one").read_text() == "42\n"


def test_the_files_of_tasks_remain(fleet: Fleet, tmp_path: Path) -> None:
    output(fleet, "cp", "--task=all", "sweep/run:loss", str(tmp_path))
    output(fleet, "cp", "--task=1", "sweep/run:shared", str(tmp_path))
    assert [(tmp_path / f"{index}/loss").read_text() for index in (1, 2, 3)] == ["loss 1\n", "loss 2\n", "loss 3\n"]
    assert (tmp_path / "shared").read_text() == "all\n"


def test_what_was_left_behind_is_named(fleet: Fleet, tmp_path: Path) -> None:
    assert ": data, out/model (1.1 GiB)" in output(fleet, "get", "bundle/fit")
    for path in ("data", "../x", "/etc/hostname"):
        refused = fleet.rmctl("cp", f"fit/run:{path}", str(tmp_path))
        assert refused.code == 1
        assert "no longer exists, and the server has no copy of it" in refused.err


@pytest.mark.night
def test_an_agent_and_a_client_of_0_7_keep_the_output_and_the_missing_files_are_named() -> None:
    with an_elastic_fleet() as (fleet, site), released("0.7.0", fleet) as old:
        output(old, *RUN, "--name=fit", "--", "sh", "-c", "seq 40000; echo 42 >result")
        boot(old, until(lambda: launches(site))[0])
        until(lambda: not site.world.live_instances)
        assert len(output(old, "logs", "fit", "--all").split()) == 40000
        assert "its files (the agent is too old to send them)" in output(old, "get", "bundle/fit")


@pytest.mark.night
def test_the_end_of_a_long_output_remains() -> None:
    with an_elastic_fleet() as (fleet, site):
        output(fleet, *RUN, "--name=fit", "--", "seq", "3000000")
        boot(fleet, until(lambda: launches(site))[0])
        until(lambda: not site.world.live_instances)
        lines = fleet.rmctl("logs", "fit", "--all").out.splitlines()
        assert lines[-2_000_000:] == [str(number) for number in range(1_000_001, 3_000_001)]
        assert "the first 5.8 MiB of output" in output(fleet, "get", "bundle/fit")
