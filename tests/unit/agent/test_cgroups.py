"""Per-job cgroups, tested against directories that mimic the cgroup file system."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.cgroup_source import INSTALL_UNITS, SHARED_UNIT, UNLIMITED, check_cgroups, shim_unit
from rmctl.agent.jobs.fork_client import ForkClient
from rmctl.agent.jobs.launch import Launched, launch
from rmctl.agent.jobs.watchdog import WatchedCommand
from rmctl.agent.shim import cgroups
from rmctl.agent.shim.files import replace_json
from rmctl.agent.shim.task_record import BATCH_FILE, DOORBELL_FILE, read_record

MIB = 1024 * 1024
AGENT_UNIT = "/system.slice/rmctl-agent.service"
SHIM_UNIT = "/system.slice/rmctl-shims@0.service"
SERVER_PID = 1


class Machine:
    """A cgroup v2 hierarchy, and the /proc entries that place processes in it."""

    def __init__(self, directory: Path) -> None:
        self.proc, self.hierarchy = directory / "proc", directory / "fs"
        self.hierarchy.mkdir()
        (self.hierarchy / "cgroup.controllers").write_text("cpuset memory\n")

    def place(self, pid: int, group: str) -> Path:
        """Put a process in a cgroup, and return that cgroup's parent."""
        (self.proc / str(pid)).mkdir(parents=True, exist_ok=True)
        (self.proc / str(pid) / "cgroup").write_text(f"12:cpu:/\n0::{group}\n")
        (path := self.hierarchy / group.lstrip("/")).mkdir(parents=True, exist_ok=True)
        (path.parent / "cgroup.subtree_control").write_text("")
        return path.parent


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    monkeypatch.setattr(cgroups, "PROC", str(machine.proc))
    monkeypatch.setattr(cgroups, "HIERARCHY", str(machine.hierarchy))
    return machine


def a_group(root: Path, *, kills: int = 0) -> Path:
    group = root / "job-i-1"
    group.mkdir()
    for name in ("memory.max", "memory.oom.group", "memory.swap.max", "cpuset.cpus", "cgroup.procs"):
        (group / name).write_text("")
    (group / "memory.events").write_text(f"low 0\noom 1\noom_kill {kills}\n")
    return group


@pytest.mark.parametrize("leaf", [f"{SHIM_UNIT}/shims", f"{AGENT_UNIT}/agent"])
def test_a_jobs_cgroup_is_a_sibling_of_its_shims(machine: Machine, leaf: str):
    unit = machine.place(7, leaf)
    assert (shim_unit("i-1", 7), cgroups.find(7, "i-1")) == (str(unit), str(unit / "job-i-1"))
    assert (unit / "cgroup.subtree_control").read_text() == "+memory"


def test_no_cgroups_are_created_without_delegation(machine: Machine):
    parent = machine.place(7, AGENT_UNIT)
    assert [(shim_unit("i-1", pid), cgroups.find(pid, "i-1")) for pid in (7, 8)] == [("", "")] * 2
    assert ((parent / "cgroup.subtree_control").read_text(), cgroups.create("", "i-1", 512)) == ("", "")


def test_only_the_first_job_without_limits_is_logged_with_the_reason(machine: Machine):
    unit = machine.place(7, f"{SHIM_UNIT}/shims")
    (unit / "cgroup.subtree_control").unlink()
    with capture_logs() as logs:
        assert [shim_unit(instance, 7) for instance in ("i-1", "i-2")] == ["", ""]
    assert [entry["event"] for entry in logs] == [
        f"{UNLIMITED}: cannot enable the memory controller in {unit}: No such file or directory"
    ]


def test_a_launcher_leaves_only_its_own_units_cgroup(machine: Machine):
    unit = machine.place(os.getpid(), SHIM_UNIT) / "rmctl-shims@0.service"
    cgroups.enter_leaf("other.service")
    assert list(unit.iterdir()) == []
    cgroups.enter_leaf(unit.name)
    assert list(unit.iterdir()) == [unit / "shims"]


@pytest.mark.parametrize(
    ("agent", "server", "error", "parts"),
    [
        (AGENT_UNIT, f"{SHIM_UNIT}/shims", "", []),
        (f"{AGENT_UNIT}/agent", "", "", [SHARED_UNIT, INSTALL_UNITS]),
        (AGENT_UNIT, "", "", [f"{UNLIMITED}: no cgroup is delegated to the jobs", INSTALL_UNITS]),
        (f"{AGENT_UNIT}/agent", "", "refused", [SHARED_UNIT, "cannot use rmctl-shims.socket: refused", INSTALL_UNITS]),
        ("/user.slice/session-1.scope", "", "", []),
    ],
    ids=["current units", "an earlier unit", "an earlier unit on systemd 252", "an unusable socket", "no unit"],
)
def test_an_agent_in_its_unit_reports_what_is_wrong_with_limits(
    machine: Machine, agent: str, server: str, error: str, parts: list[str]
):
    machine.place(os.getpid(), agent)
    machine.place(SERVER_PID, server or agent)
    assert check_cgroups(SERVER_PID, error) == ("; ".join(parts) or None)


def test_a_kernel_without_the_memory_controller_or_cgroup_v2_is_reported(machine: Machine):
    machine.place(os.getpid(), AGENT_UNIT)
    unit = machine.place(SERVER_PID, f"{SHIM_UNIT}/shims")
    (unit / "cgroup.subtree_control").unlink()
    assert check_cgroups(SERVER_PID, "").startswith(f"{UNLIMITED}: cannot enable the memory controller in {unit}: ")
    (machine.hierarchy / "cgroup.controllers").unlink()
    assert check_cgroups(SERVER_PID, "") == f"{UNLIMITED}: this machine does not use cgroup v2"


def test_the_cgroup_memory_limit_is_the_jobs_request(tmp_path: Path):
    group = a_group(tmp_path)
    assert cgroups.create(str(tmp_path), "i-1", 512) == str(group)
    written = {name: (group / name).read_text() for name in ("memory.max", "memory.oom.group", "memory.swap.max")}
    assert written == {"memory.max": str(512 * MIB), "memory.oom.group": "1", "memory.swap.max": "0"}
    assert cgroups.create(str(tmp_path), "i-2", 0) == ""


def test_a_pinned_job_gets_a_cpuset_and_no_memory_limit(machine: Machine):
    unit = machine.place(7, f"{SHIM_UNIT}/shims")
    group = a_group(unit)
    assert cgroups.create(str(unit), "i-1", 0, "2-3") == str(group)
    files = (unit / "cgroup.subtree_control", group / "cpuset.cpus", group / "memory.max", group / "memory.swap.max")
    assert [file.read_text() for file in files] == ["+cpuset", "2-3", "", ""]


def test_the_memory_limit_applies_without_the_cpuset_controller(tmp_path: Path):
    group = a_group(tmp_path)
    (group / "cpuset.cpus").unlink()
    assert cgroups.create(str(tmp_path), "i-1", 512, "2-3") == str(group)
    assert (group / "memory.max").read_text() == str(512 * MIB)


def test_a_job_runs_without_a_cgroup_if_the_kernel_provides_none(tmp_path: Path):
    assert cgroups.create(str(tmp_path), "i-1", 512) == ""
    assert not (tmp_path / "job-i-1").exists()


def test_empty_cgroups_are_swept(tmp_path: Path):
    (tmp_path / "job-old").mkdir()
    (tmp_path / "agent").mkdir()
    (tmp_path / "job-idle-slot").mkdir()
    a_group(tmp_path)
    cgroups.sweep(str(tmp_path), {"idle-slot"})
    cgroups.sweep("", ())
    assert sorted(path.name for path in tmp_path.iterdir()) == ["agent", "job-i-1", "job-idle-slot"]


def test_a_slot_recreates_a_cgroup_that_was_removed_while_it_was_idle(tmp_path: Path):
    group, directory = tmp_path / "job-i-1", InstanceDirectory(tmp_path / "i-1")
    directory.create({})
    os.mkfifo(directory.path / DOORBELL_FILE)
    tasks = [
        {"index": index, "attempt": 1, "command": ["rmdir", str(group)], "env": {}, "provided": {}} for index in (0, 1)
    ]
    replace_json(directory.path / BATCH_FILE, {"number": 1, "last": True, "send_outputs": False, "tasks": tasks})
    cwd = os.open(tmp_path, os.O_RDONLY)
    launch(
        ForkClient(),
        directory,
        command=("rmdir",),
        env={"PATH": os.defpath},
        cwd=cwd,
        grace=1,
        fence=None,
        output={"folder": str(tmp_path / "logs"), "keep": 1 << 20, "secrets": [], "facts": {}},
        cgroup_source=lambda _instance, _pid: str(tmp_path),
        limits=(0, "0"),
        slot=True,
    )
    os.close(cwd)
    directory.wait_for_shim()
    assert [task.code for task in read_record(directory.path).exits] == [0, 0]


@pytest.mark.parametrize(
    ("kills", "number", "reason"),
    [
        (1, signal.SIGKILL, "over its 512 MiB of memory"),
        (0, signal.SIGKILL, ""),
        (1, signal.SIGTERM, ""),
    ],
)
def test_a_job_joins_its_cgroup_and_an_oom_kill_is_reported(
    tmp_path: Path, kills: int, number: signal.Signals, reason: str
):
    group = a_group(tmp_path, kills=kills)
    asked: list[tuple[str, int]] = []
    directory = InstanceDirectory(tmp_path / "i-1")
    directory.create({})
    cwd = os.open(tmp_path, os.O_RDONLY)
    command = ("sh", "-c", f"printf 'half a line' | tee out; ln -s out .rmctl-notices-$$; kill -{number.value} $$")
    output = {"folder": str(tmp_path / "logs"), "keep": 1 << 20, "secrets": [], "facts": {}}
    started = launch(
        ForkClient(),
        directory,
        command=command,
        env={"PATH": os.defpath},
        cwd=cwd,
        grace=1,
        fence=None,
        output=output,
        cgroup_source=lambda *arguments: asked.append(arguments) or str(tmp_path),
        limits=(512, ""),
    )
    os.close(cwd)
    assert isinstance(started, Launched)
    directory.wait_for_shim()
    exit_status, shim = directory.exit(), directory.shim()
    assert exit_status is not None
    assert shim is not None
    assert asked == [("i-1", shim.pid)]
    assert ((group / "cgroup.procs").read_text(), exit_status.signal, exit_status.reason) == ("0", number, reason)
    notice = f"[rmctl: killed: {reason}]\n"
    assert (directory.path / "log").read_text() == (f"half a line\n{notice}" if reason else "half a line")
    notice = f"rmctl: error: the job was killed, because it is out of memory: {reason}\n" if reason else ""
    assert (tmp_path / "out").read_text() == f"half a line{notice}"


def test_an_exec_command_joins_the_cgroup_of_its_job(tmp_path: Path):
    members = a_group(tmp_path) / "cgroup.procs"
    watched = WatchedCommand(["cat", str(members)], {"PATH": os.defpath}, tmp_path, (), "", cgroup=str(members.parent))
    output = watched.process.communicate()
    watched.release(kill_command=False)
    assert output == (b"0", b"")
