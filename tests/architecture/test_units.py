"""The systemd unit files are valid and match their documentation."""

from __future__ import annotations

import inspect
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from rmctl.agent.jobs.fork_client import LAUNCHER_VARIABLE
from rmctl.agent.shim import cgroups
from rmctl.cli.commands.agent import agent
from rmctl.cli.commands.server import server
from rmctl.resources.distributions import PODMAN_UNITS
from tests.architecture.tree import ROOT, project

UNITS = ROOT / "cli" / "units"
AGENT_USER = "rmctl-agent.service.d/user.conf"
PROGRAM = "/usr/local/bin/rmctl"
PAGE = (ROOT / "docs" / "reference" / "installation.md").read_text(encoding="utf-8")
RULES_PAGE = (ROOT / "docs" / "reference" / "fleet-rules.md").read_text(encoding="utf-8")


def service(name: str) -> dict[str, str]:
    return settings(f"rmctl-{name}.service")


def settings(file: str, title: str = "Service") -> dict[str, str]:
    """Parse a section, and check that no key is repeated."""
    text = (UNITS / file).read_text(encoding="utf-8")
    section = text.partition(f"[{title}]\n")[2].partition("\n[")[0]
    pairs = [line.partition("=") for line in section.splitlines() if line and not line.startswith("#")]
    values = {key: value for key, _, value in pairs}
    assert len(values) == len(pairs)
    return values


def test_stopping_the_agent_unit_does_not_kill_its_jobs() -> None:
    unit = service("agent")
    assert (unit["KillMode"], unit["Delegate"], unit["OOMPolicy"]) == ("process", "yes", "continue")
    assert unit["DelegateSubgroup"] == cgroups.AGENT_LEAF
    assert (unit["Restart"], unit["TasksMax"]) == ("always", "infinity")


def test_process_jobs_may_lock_memory_for_rdma() -> None:
    assert service("agent")["LimitMEMLOCK"] == "infinity"


def test_a_shim_unit_is_never_restarted_and_gives_jobs_the_agents_user_and_limits() -> None:
    shims, agent_unit, listener = service("shims@"), service("agent"), settings("rmctl-shims.socket", "Socket")
    shared = ("User", "Group", "KillMode", "Delegate", "OOMPolicy", "TasksMax", "LimitNOFILE", "LimitMEMLOCK", "UMask")
    assert [shims[key] for key in shared] == [agent_unit[key] for key in shared]
    assert (shims["ExitType"], shims.get("Restart"), listener["Accept"]) == ("cgroup", None, "yes")
    assert dependencies("shims@").keys() == {"Description", "Before", "RefuseManualStop", "CollectMode"}
    assert agent_unit["Environment"] == f"{LAUNCHER_VARIABLE}={listener['ListenSequentialPacket']}"


@pytest.mark.parametrize("drop_in", ["", ".d/user.conf"])
def test_only_the_agents_user_can_start_shims(drop_in: str) -> None:
    user = settings(f"rmctl-agent.service{drop_in}")["User"]
    assert settings(f"rmctl-shims@.service{drop_in}")["User"] == user
    assert settings(f"rmctl-shims.socket{drop_in}", "Socket")["SocketUser"] == user
    assert settings("rmctl-shims.socket", "Socket")["SocketMode"] == "0600"


def test_jobs_are_stopped_only_at_shutdown_after_the_agent_and_before_the_engine() -> None:
    jobs, agent_unit = dependencies("jobs"), dependencies("agent")
    assert (jobs.keys(), jobs["Before"]) == (
        {"Description", "Before", "After", "RefuseManualStop"},
        {"rmctl-agent.service"},
    )
    assert {"docker.service", "local-fs.target", "remote-fs.target", "network-online.target"} <= jobs["After"]
    assert set(PODMAN_UNITS) <= jobs["After"]
    assert [key for key, units in agent_unit.items() if "rmctl-jobs.service" in units] == ["Wants"]
    assert service("jobs")["ExecStop"].replace(" --stop-jobs", "") == service("agent")["ExecStart"]
    assert service("jobs")["EnvironmentFile"] == service("agent")["EnvironmentFile"]


def dependencies(name: str) -> dict[str, set[str]]:
    """Parse the [Unit] section into a set of values per key."""
    section = (UNITS / f"rmctl-{name}.service").read_text(encoding="utf-8").partition("[Service]")[0]
    values: dict[str, set[str]] = {}
    for key, value in re.findall(r"^(\w+)=(.*)$", section, re.MULTILINE):
        values.setdefault(key, set()).update(value.split())
    return values


def test_the_server_can_write_only_to_its_state_directory() -> None:
    unit = service("server")
    assert (unit["StateDirectory"], unit["StateDirectoryMode"], unit["ProtectSystem"]) == ("rmctl", "0700", "strict")
    assert unit["Environment"] == f"RM_DATA=/var/lib/{unit['StateDirectory']}"


@pytest.mark.parametrize(("name", "verb"), [("server", server), ("agent", agent)])
def test_exec_start_uses_an_existing_command_and_flags(name: str, verb: object) -> None:
    program, command, *flags = service(name)["ExecStart"].split()
    assert (program, command) == (PROGRAM, name)
    known = {f"--{parameter.replace('_', '-')}" for parameter in inspect.signature(verb).parameters}  # type: ignore[arg-type]
    assert {flag for flag in flags if flag.startswith("--")} <= known
    assert flags[-1] == f"$RMCTL_{name.upper()}_FLAGS"
    assert f"RMCTL_{name.upper()}_FLAGS=" in PAGE


def test_documented_settings_match_the_agent_unit() -> None:
    explained = re.findall(r"^\| `(\w+)=(\w+)` \|", RULES_PAGE, re.MULTILINE)
    unit = service("agent")
    assert explained
    assert {key: unit.get(key) for key, _ in explained} == dict(explained)


def test_documented_users_have_their_units_state_directory_as_home() -> None:
    homes = {user: home for home, user in re.findall(r"useradd .*--home-dir (\S+) .* (\S+)$", PAGE, re.MULTILINE)}
    units = (service("server"), settings(AGENT_USER))
    assert homes == {unit["User"]: f"/var/lib/{unit['StateDirectory']}" for unit in units}
    assert len({*homes.values(), f"/var/lib/{service('agent')['StateDirectory']}"}) == 3


def test_the_agent_unit_keeps_the_existing_user_without_the_drop_in() -> None:
    assert (service("agent")["User"], service("agent")["Group"]) == ("rmctl", "rmctl")


@pytest.mark.parametrize("name", ["server", "agent"])
def test_the_docs_create_each_units_environment_file(name: str) -> None:
    file = service(name)["EnvironmentFile"].removeprefix("-")
    assert f"install -D -m 600 /dev/null {file}\n" in PAGE


def test_the_wheel_installs_the_units_at_the_documented_path() -> None:
    shared = project()["tool"]["hatch"]["build"]["targets"]["wheel"]["shared-data"]
    assert shared == {
        "cli/units": "share/rmctl/systemd",
        "docs/coding-agents.md": "share/rmctl/coding-agents.md",
        "requirements.lock": "share/rmctl/requirements.lock",
    }
    assert "share/rmctl/systemd" in PAGE


@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize(
    ("name", "with_drop_in"), [("server", False), ("agent", False), ("agent", True), ("jobs", False), ("shims@", True)]
)
def test_systemd_accepts_the_unit(tmp_path: Path, name: str, *, with_drop_in: bool) -> None:
    assert verify(install(tmp_path, name, with_drop_in=with_drop_in)) == (0, [])


@pytest.mark.needs("systemd-analyze")
def test_systemd_detects_a_typo_in_the_drop_in(tmp_path: Path) -> None:
    unit = install(tmp_path, "agent", with_drop_in=True)
    (tmp_path / AGENT_USER).write_text("[Service]\nUsr=rmctl-agent\n", encoding="utf-8")
    assert ["'Usr'" in line for line in verify(unit)[1]] == [True]


def install(directory: Path, name: str, *, with_drop_in: bool) -> Path:
    """Copy a unit, replacing its executable with one that exists on this machine."""
    unit = directory / f"rmctl-{name}.service"
    unit.write_text((UNITS / unit.name).read_text(encoding="utf-8").replace(PROGRAM, "/bin/true"), encoding="utf-8")
    if with_drop_in:
        shutil.copytree(UNITS / f"{unit.name}.d", directory / f"{unit.name}.d")
    return unit


def verify(unit: Path) -> tuple[int, list[str]]:
    """Return systemd's exit code and warnings, except the one about DelegateSubgroup that versions before 254 print."""
    result = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    return result.returncode, [line for line in result.stderr.splitlines() if "'DelegateSubgroup'" not in line]
