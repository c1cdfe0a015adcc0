"""Per-job cgroups, tested against directories that mimic the cgroup file system."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from rmctl.agent.jobs.directories import InstanceDirectory
from rmctl.agent.jobs.fork_client import ForkClient
from rmctl.agent.jobs.launch import Launched, launch
from rmctl.agent.jobs.watchdog import WatchedCommand
from rmctl.agent.shim import cgroups
from rmctl.agent.shim.files import replace_json
from rmctl.agent.shim.task_record import BATCH_FILE, DOORBELL_FILE, read_record

MIB = 1024 * 1024


def a_machine(
    directory: Path, *, group: str = "/system.slice/rmctl-agent.service/agent", controllers: str = "cpu memory"
):
    """Create a fake /proc/self/cgroup, and the unit's directory in a fake cgroup hierarchy."""
    proc_cgroup = directory / "cgroup"
    proc_cgroup.write_text(f"12:cpu:/\n0::{group}\n")
    unit = directory / "fs" / group.rpartition("/")[0].lstrip("/")
    unit.mkdir(parents=True)
    (unit / "cgroup.controllers").write_text(f"{controllers}\n")
    (unit / "cgroup.subtree_control").write_text("")
    return str(proc_cgroup), str(directory / "fs"), unit


def a_group(root: Path, *, kills: int = 0) -> Path:
    group = root / "job-i-1"
    group.mkdir()
    for name in ("memory.max", "memory.oom.group", "memory.swap.max", "cpuset.cpus", "cgroup.procs"):
        (group / name).write_text("")
    (group / "memory.events").write_text(f"low 0\noom 1\noom_kill {kills}\n")
    return group


def test_an_agent_in_a_delegated_subgroup_can_create_sibling_cgroups(tmp_path: Path):
    proc_cgroup, hierarchy, unit = a_machine(tmp_path)
    assert cgroups.delegated_root(proc_cgroup, hierarchy) == str(unit)
    assert (unit / "cgroup.subtree_control").read_text() == "+memory"


@pytest.mark.parametrize(
    "machine",
    [{"group": "/system.slice/rmctl-agent.service"}, {"group": "/"}, {"controllers": "cpu"}],
    ids=["an older systemd", "no unit", "no memory controller"],
)
def test_no_cgroups_are_created_without_delegation(tmp_path: Path, machine: dict[str, str]):
    proc_cgroup, hierarchy, _ = a_machine(tmp_path, **machine)
    assert cgroups.delegated_root(proc_cgroup, hierarchy) == ""
    assert cgroups.delegated_root(str(tmp_path / "none"), hierarchy) == ""
    assert cgroups.create("", "i-1", 512) == ""


def test_the_cgroup_memory_limit_is_the_jobs_request(tmp_path: Path):
    group = a_group(tmp_path)
    assert cgroups.create(str(tmp_path), "i-1", 512) == str(group)
    written = {name: (group / name).read_text() for name in ("memory.max", "memory.oom.group", "memory.swap.max")}
    assert written == {"memory.max": str(512 * MIB), "memory.oom.group": "1", "memory.swap.max": "0"}
    assert cgroups.create(str(tmp_path), "i-2", 0) == ""


def test_a_pinned_job_gets_a_cpuset_and_no_memory_limit(tmp_path: Path):
    _, _, unit = a_machine(tmp_path)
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
        group=cgroups.create(str(tmp_path), "i-1", 0, "0"),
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
    assert cgroups.create(str(tmp_path), "i-1", 512) == str(group)
    directory = InstanceDirectory(tmp_path / "i-1")
    directory.create({})
    cwd = os.open(tmp_path, os.O_RDONLY)
    command = ("sh", "-c", f"kill -{number.value} $$")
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
        group=str(group),
    )
    os.close(cwd)
    assert isinstance(started, Launched)
    directory.wait_for_shim()
    exit_status = directory.exit()
    assert exit_status is not None
    assert ((group / "cgroup.procs").read_text(), exit_status.signal, exit_status.reason) == ("0", number, reason)


def test_an_exec_command_joins_the_cgroup_of_its_job(tmp_path: Path):
    members = a_group(tmp_path) / "cgroup.procs"
    watched = WatchedCommand(["cat", str(members)], {"PATH": os.defpath}, tmp_path, (), "", cgroup=str(members.parent))
    output = watched.process.communicate()
    watched.release(kill_command=False)
    assert output == (b"0", b"")
