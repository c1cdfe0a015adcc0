"""The plan and the checks of `rmctl setup`, as functions of the hosts' facts."""

from __future__ import annotations

import io
import zipfile
from dataclasses import replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.main import main
from rmctl.cli.own_wheel import rebuild_wheel
from rmctl.cli.setup.checks import find_outage_problem, list_problems
from rmctl.cli.setup.fitness import list_warnings
from rmctl.cli.setup.host.env_files import parse_env
from rmctl.cli.setup.host.facts import Agent, Server
from rmctl.cli.setup.host.releases import list_added_packages
from rmctl.cli.setup.host.server_api import FleetFacts
from rmctl.cli.setup.inputs import BackupSource, UserSettings
from rmctl.cli.setup.plan import SetupRequest, StoredFacts, make_plan
from rmctl.cli.setup.summary import describe_plan
from rmctl.cli.setup.wheels import is_compatible
from rmctl.store.capacity.offline_facts import Database
from tests.support.setup_clients import write_installation
from tests.support.setup_plans import AGENT, FLEET, GIB, NODE, OLD, PYTHON, SERVER, WHEEL, empty, installing, upgrading
from tests.support.wheel_files import wheel


def with_node(**changes: Any) -> FleetFacts:
    return replace(FLEET, nodes={"b": replace(NODE, **changes)})


def test_a_new_fleets_plan_says_what_it_exposes() -> None:
    plan = installing(empty("a"), empty("b"), docker=True)
    assert list_problems(plan) == []
    assert [(host.address, host.server, host.agent) for host in plan.hosts] == [
        ("10.0.0.1", "install", "install"),
        ("10.0.0.2", None, "install"),
    ]
    assert describe_plan(plan)[4:] == [
        "The API will listen on all addresses of a, at port 7443, with TLS and tokens.",
        "Agents will connect to 10.0.0.1:7444.",
        "--docker gives process jobs root on a, b, through the docker group.",
        "The ports that Docker publishes bypass the host's firewall.",
    ]


def test_a_chosen_public_network_is_noted() -> None:
    plan = installing(empty("a"), network=IPv4Network("203.0.113.0/24"))
    assert describe_plan(plan)[-1] == "Jobs on a listen on a public address, where their ports bypass the edge."


def test_adoption_changes_no_role_and_grants_no_group() -> None:
    plan = upgrading(docker=True)
    assert list_problems(plan) == []
    assert [(host.server, host.agent, host.grants_docker) for host in plan.hosts] == [
        ("upgrade", None, False),
        (None, "upgrade", False),
        (None, "install", True),
    ]


def test_the_running_process_decides_and_not_the_link() -> None:
    release = upgrading().head.release

    def change(running: str | None, **request: Any) -> str | None:
        agent = replace(AGENT, running=running, is_adopted=False)
        return upgrading(b={"linked": release, "agent": agent}, **request).hosts[1].agent

    assert [change(OLD), change(release), change(None)] == ["upgrade", "unchanged", "start"]
    assert change(release, docker=True) == "restart"


def test_a_node_with_podman_gets_no_second_engine() -> None:
    assert not upgrading(b={"programs": ("podman",)}, docker=True).hosts[1].installs_docker


def test_an_existing_proxy_is_not_installed_again() -> None:
    assert installing(empty("a", programs=("nginx",)), edges=("a",)).head.proxy_packages == ("haproxy",)


def test_another_python_or_requirement_makes_another_release() -> None:
    plan = installing(empty("a"), empty("b", requirements="boto3"), empty("c", python=replace(PYTHON, minor=13)))
    assert len({host.release for host in plan.hosts}) == 3


def test_cloud_nodes_are_left_alone() -> None:
    fleet = replace(FLEET, nodes={"b": NODE, "m1": replace(NODE, is_launched=True)}, pools_with_wheel=("burst",))
    assert describe_plan(upgrading(fleet=fleet))[-2:] == [
        "machine.install still names the old wheel in these pools: burst.",
        "Not named, and left as they are: m1 (0.4.0).",
    ]


def test_a_pool_and_options_apply_only_to_new_nodes() -> None:
    _, old, new = upgrading(pool="studio", agent_options=("--zone", "z")).hosts
    assert old.agent_files == {}
    assert parse_env(new.agent_files["/etc/rmctl/agent.env"]) == {
        "RM_AGENTS": "10.0.0.1:7444",
        "RMCTL_AGENT_FLAGS": "--node c --address 10.0.0.3 --pool studio --zone z",
    }


@pytest.mark.parametrize(("record", "is_owner_node"), [("RMCTL_OWNER_GROUP=lab", True), ("", False)])
def test_only_setups_own_members_make_later_nodes_owner_nodes(record: str, *, is_owner_node: bool) -> None:
    plan = upgrading({"server": replace(SERVER, env=f"RMCTL_SERVER_FLAGS=--members lab\n{record}")})
    assert [host.gains_owners for host in plan.hosts] == [False, False, is_owner_node]


def test_a_rebuilt_server_does_not_take_over_its_predecessors_node() -> None:
    request = SetupRequest(WHEEL, restore=BackupSource("/backups"))
    plan = make_plan(request, {"a": empty("a")}, None, StoredFacts(Database(store_id="s", nodes=("a",))))
    assert "--node a-2 " in plan.head.agent_files["/etc/rmctl/agent.env"]


def test_a_removed_machine_that_has_been_configured_again_may_join_despite_its_old_directories() -> None:
    agent = Agent(running=None, address="10.0.0.2", has_jobs=True)
    assert list_problems(upgrading(b={"agent": agent}, fleet=replace(FLEET, nodes={}))) == []


STOPPED = {"server": replace(SERVER, running=None), "versions": {OLD: WHEEL.version}}
REFUSALS = {
    "a: the server is stopped and disabled": upgrading(
        {"server": replace(SERVER, running=None, is_disabled=True)}, fleet=None
    ),
    "a: the server is stopped, and only its nodes": upgrading(
        STOPPED, fleet=None, database=Database(store_id="s", nodes=("d",))
    ),
    "b: its agent now uses a server that was restored later": upgrading(
        STOPPED, {"agent": replace(AGENT, store_id="s", epoch=1)}, None, Database(store_id="s")
    ),
    "b: its agent belongs to another fleet": upgrading(
        STOPPED, {"agent": replace(AGENT, store_id="t")}, None, Database(store_id="s")
    ),
    "a: it already has a database": upgrading(restore=BackupSource("/backups")),
    "a: a restore was interrupted": installing(empty("a", server=Server(running=None, restored_from="/backups"))),
    "a: the new settings would cut off": upgrading(
        b={"agent": replace(AGENT, servers=("10.0.0.1:7444",))}, settings=UserSettings({"agents": ["0.0.0.0:7445"]})
    ),
    "a: pool/cloud has no fixed tier": upgrading(
        fleet=replace(FLEET, takes_own_machines={"cloud": False}), pool="cloud"
    ),
    "b: it cannot become an owner node while it has jobs": upgrading(members="lab"),
    "a: systemd 239 is too old": installing(empty("a", systemd_version=239)),
    "a: /home/ops/python is in a home": installing(empty("a", python=replace(PYTHON, executable="/home/ops/python"))),
    "a: setup does not know this distribution's packages; install Docker": installing(
        empty("a", distribution_ids=("suse",)), docker=True
    ),
    "a: --wheels lacks pip, acme==5 for": installing(empty("a"), wheel_files=("acme-4-py3-none-any.whl",)),
    "a: port 7443 is in use": installing(empty("a", listening_ports=(7443,))),
    "a: the edge needs port 80": installing(empty("a", listening_ports=(80,)), edges=("a",)),
    'a: its host name "A b"': installing(empty("a", name="A b")),
    "a: none of its addresses (203.0.113.1) is private": installing(empty("a", addresses=("203.0.113.1",))),
    "a: it has several": installing(empty("a", addresses=("10.0.0.1", "100.64.0.1"))),
    "a: its agent belongs to a server that is not on a": installing(empty("a", agent=AGENT)),
    "b: it has the same host name": installing(empty("a"), empty("b", name="a")),
    "b: it has the same machine ID": installing(empty("a"), empty("b", machine_id="a")),
    "b: it has a server": installing(empty("a"), empty("b", server=SERVER)),
    "b: its server is running; to replace it, run `rmctl backup`, and then": installing(
        empty("a"), empty("b", server=SERVER, agent=AGENT), restore=BackupSource("/backups")
    ),
    "b: a loopback network": installing(empty("a"), empty("b"), network=IPv4Network("127.0.0.0/8")),
    "a: the disk of": upgrading({"server": replace(SERVER, database_bytes=GIB)}),
    "a: the server is stopped": upgrading({"server": replace(SERVER, running=None)}, fleet=None),
    "a: the server uses PostgreSQL": upgrading(fleet=replace(FLEET, uses_postgres=True)),
    "a: these nodes would fall": upgrading(fleet=replace(FLEET, nodes={"d": replace(NODE, version="0.3.0")})),
    "a: the new release would lack oci;": upgrading(
        {"added_packages": ("acme", "a-b", "oci"), "requirements": "A_b>1"}
    ),
    "a: the server's host has no agent": upgrading(edges=("a",)),
    "b: its version 0.10.0 is newer": upgrading(b={"versions": {OLD: "0.10.0"}}),
    "b: its version 0.2.0 is too old": upgrading(b={"versions": {OLD: "0.2.0"}}),
    "b: /usr/local/bin/rmctl is not a link": upgrading(b={"linked": "/usr/local"}),
    "b: a unit runs /srv/rmctl": upgrading(b={"agent": replace(AGENT, program="/srv/rmctl")}),
    "b: a unit does not log": upgrading(b={"agent": replace(AGENT, logs_to_journal=False)}),
    "b: rmctl-agent.service differs": upgrading(b={"edited_units": ("rmctl-agent.service",)}),
    "b: its agent belongs to a server": upgrading(b={"agent": replace(AGENT, authority="theirs")}),
    'b: --address "10.0.0.2" is not': upgrading(b={"agent": replace(AGENT, owns_address=False)}),
    "b: node/b exists, but": upgrading(b={"agent": None}),
    "b: node/b is another machine": upgrading(fleet=with_node(machine_id="other")),
    "b: node/b is a cloud instance": upgrading(fleet=with_node(is_launched=True)),
    "b: the server has no node/b": upgrading(
        b={"agent": replace(AGENT, has_jobs=True)}, fleet=replace(FLEET, nodes={})
    ),
    "b: its pool's disconnect": upgrading(fleet=with_node(fenced_job="j", disconnect={"lostSeconds": 25})),
    "b: the edge selects": upgrading(fleet=replace(FLEET, edge={"nodes": "role=front"}), edges=("b",)),
    "c: the server has no address": upgrading(fleet=replace(FLEET, agent_listeners=("tls://127.0.1.1:7444",))),
}


@pytest.mark.parametrize("opening", REFUSALS)
def test_each_refusal_is_one_problem_with_a_remedy(opening: str) -> None:
    (problem,) = list_problems(REFUSALS[opening])
    assert problem.startswith(opening)
    assert "; " in problem


@pytest.mark.parametrize(
    ("job", "lost_seconds", "start_seconds", "is_refused"),
    [("j", 60, 24, False), ("j", 60, 26, True), ("j", 120, 26, False), ("j", 30, 3, True), (None, 60, 600, False)],
)
def test_a_slow_start_is_refused_only_if_it_would_stop_a_job(
    job: str | None, lost_seconds: int, start_seconds: int, *, is_refused: bool
) -> None:
    fleet = with_node(fenced_job=job, disconnect={"lostSeconds": lost_seconds})
    assert (find_outage_problem(fleet, start_seconds) is not None) == is_refused


def test_wheels_are_selected_by_python_architecture_and_glibc() -> None:
    usable = ["py2.py3-none-any", "cp39-abi3-manylinux_2_34_x86_64", "cp311-cp311-manylinux2014_x86_64"]
    others = ["cp312-abi3-linux_x86_64", "cp310-cp310-linux_x86_64", "py3-none-linux_aarch64", "py3"]
    others += ["cp311-cp311-manylinux_2_39_x86_64", "cp311-cp311-musllinux_1_2_x86_64"]
    assert [tags for tags in usable + others if is_compatible(f"a-1-{tags}.whl", PYTHON)] == usable


def test_a_wheels_digest_depends_only_on_its_contents(tmp_path: Path) -> None:
    patches = {"here": "", "there": "", "changed": "#"}
    here, there, changed = (rebuild_wheel(write_installation(tmp_path / name, patch=patches[name])) for name in patches)
    assert here.digest == there.digest != changed.digest


def test_an_extra_counts_as_added_but_its_dependencies_do_not(tmp_path: Path) -> None:
    own = "Requires-Dist: typer\nRequires-Dist: boto3; extra == 'aws'\n"
    packages = {"rmctl_fleet": own, "boto3": "Requires-Dist: botocore>1\n", "botocore": "", "typer": "", "pip": ""}
    for name, requires in packages.items():
        with zipfile.ZipFile(io.BytesIO(wheel(name, "1", {}, requires))) as archive:
            archive.extractall(tmp_path / "lib/python3.11/site-packages")
    assert list_added_packages(tmp_path) == {"boto3"}


@pytest.mark.parametrize("text", ["A=x y", 'A="x y"', " A = 'x y' ", "A=x \\\ny\r\n", "A=z\nA=x\\ y\n#A=z"])
def test_environment_files_are_read_as_by_systemd(text: str) -> None:
    assert parse_env(text) == {"A": "x y"}


@pytest.mark.parametrize(
    "words", [["--", "-oProxyCommand=x"], ["a;b"], ["a", "--edge", "$(b)"], [""], ["a", "--network=x"]]
)
def test_bad_arguments_are_rejected_before_ssh_runs(words: list[str]) -> None:
    assert main(["setup", *words]) == 2


def test_a_checkout_cannot_be_installed(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert main(["setup", "--dry-run", "server"]) == 5
    assert "runs from a checkout" in capsys.readouterr().err


DOCKER_HOST = ("dockerd", "nft", "restic", "rsync")
EDGE_HOST = ("haproxy", "nginx")
WARNINGS = {
    "restic 0.12.1 is older than 0.14": installing(empty("a", program_versions={"restic": "0.12.1"})),
    "haproxy 2.2.9 is older than 2.4": installing(
        empty("a", programs=EDGE_HOST, program_versions={"haproxy": "2.2.9"}), edges=("a",)
    ),
    "nginx has no stream module": installing(empty("a", programs=EDGE_HOST, lacks_stream_module=True), edges=("a",)),
    "rsync is not installed": installing(
        empty("a", distribution_ids=("suse",), programs=("dockerd", "nft", "restic")), docker=True
    ),
    "/usr/bin/python3.11 is a pre-release": installing(empty("a", python=replace(PYTHON, is_prerelease=True))),
    "restic is not installed": installing(empty("a", distribution_ids=("amzn",)), docker=True),
}


@pytest.mark.parametrize("opening", WARNINGS)
def test_a_host_with_an_unfit_program_is_accepted_with_a_warning(opening: str) -> None:
    plan = WARNINGS[opening]
    assert list_problems(plan) == []
    (warning,) = list_warnings(plan.request, plan.head)
    assert warning.startswith(f"a: {opening}")
    assert "; " in warning


def test_current_programs_and_unused_proxies_draw_no_warning() -> None:
    versions = {"restic": "0.14.0", "haproxy": "1.8.27", "nginx": "1.14.1"}
    plan = installing(
        empty("a", programs=DOCKER_HOST, program_versions=versions, lacks_stream_module=True), docker=True
    )
    assert list_warnings(plan.request, plan.head) == []
