"""The parts of an owner node that need no systemd."""

from __future__ import annotations

import grp
import json
import os
import pwd
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from rmctl.agent.containers.images import ImageManager
from rmctl.agent.errors import InvalidSettings, JobRejected
from rmctl.agent.files.secret_memory import SecretMemory
from rmctl.agent.hardware.gpu_devices import Gpu, MigInstance, paths_of
from rmctl.agent.jobs import owners
from rmctl.agent.jobs.environment import with_own_rmctl
from rmctl.agent.jobs.permissions import Permissions, authorize
from rmctl.agent.jobs.program_check import Layout, check_as_owner
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.shim.accounts import Account, acting_as
from rmctl.agent.start_request import Applied, CommandRejected, from_document
from rmctl.cli.agent_options import check_owner_options
from rmctl.cli.errors import UsageError
from rmctl.resources.records.effect import NO_PROGRAM
from tests.support.device_lists import device_list
from tests.support.supervised_node import RESOURCES, a_node, touching
from tests.unit.agent.orders import an_order

ANA = Account(2001, 2001, [2001, 2000], "/home/ana", "/bin/sh")
OWNER_NODE = Permissions(containers_only=True, owner_group="lab")


@pytest.fixture
def accounts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory service, since a test must not add users to the machine."""
    uids = {"ana": 2001, "eve": 2003, "daemon": 999, "nobody": 65534}
    users = {name: pwd.struct_passwd((name, "x", uid, uid, "", f"/home/{name}", "")) for name, uid in uids.items()}
    monkeypatch.setattr(pwd, "getpwnam", lambda name: users[name.lower()])
    monkeypatch.setattr(grp, "getgrnam", lambda name: grp.struct_group((name, "x", 2000, [])))
    monkeypatch.setattr(os, "getgrouplist", lambda name, gid: [gid] if name == "eve" else [gid, 2000])


@pytest.mark.usefixtures("accounts")
def test_a_members_account_is_stored_with_the_request() -> None:
    request = owners.with_account(an_order(owner="ana"), "lab", "n1")
    assert from_document(json.loads(json.dumps(request.to_document()))) == an_order(owner="ana", account=ANA)


@pytest.mark.usefixtures("accounts")
@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"owner": "eve"}, 'n1 has no account "eve" in group lab'),
        ({"owner": "absent"}, 'n1 has no account "absent" in group lab'),
        ({"owner": "ANA"}, 'n1 has no account "ANA" in group lab'),
        ({"owner": "daemon"}, '"daemon" is a system account'),
        ({"owner": "nobody"}, '"nobody" is a system account'),
        ({"owner": "ana", "image": "busybox"}, "cannot use the container engine"),
        ({"owner": "ana", "submit_dir": "work"}, 'submitDir: expected an absolute path, got "work"'),
    ],
)
def test_an_unfit_start_is_rejected(fields: dict[str, str], problem: str) -> None:
    with pytest.raises(JobRejected, match=problem) as rejection:
        owners.with_account(an_order(**fields), "lab", "n1")
    assert (rejection.value.code == "JOB_REJECTED_NO_ACCOUNT") == ("account" in problem)


def test_an_owner_node_runs_only_containers_without_an_owner() -> None:
    assert authorize(an_order(image="busybox"), OWNER_NODE, (), ()) == an_order(image="busybox")
    with pytest.raises(JobRejected, match="only containers and members' jobs"):
        authorize(an_order(), OWNER_NODE, (), ())


@pytest.mark.anyio
async def test_an_ordinary_node_rejects_an_owner(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        problem = "node-a does not run jobs as their owner; start its agent with --run-as-owner"
        assert await node.supervisor.start(an_order(owner="ana"), {}) == CommandRejected(NO_PROGRAM, problem)


@pytest.mark.anyio
async def test_an_owner_node_does_not_adopt_a_process_without_an_owner(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        order = touching("a", then="sleep 1000")
        assert isinstance(await node.supervisor.start(order, {}), Applied)
        converted = Supervisor(
            node.data, "node-a", "127.0.0.1", RESOURCES, node._report, ImageManager("none"), OWNER_NODE
        )
        with pytest.raises(InvalidSettings, match="still running without an owner; drain the node"):
            await converted.adopt()
        await node.supervisor.stop(order.instance, "done", 0)
        await node.exit_of(order.instance)


@pytest.mark.needs("root")
def test_only_the_acting_thread_loses_root_and_only_for_the_block(tmp_path: Path) -> None:
    def identity() -> tuple[object, ...]:
        return os.getresuid(), os.getegid(), sorted(os.getgroups()), os.access(tmp_path, os.R_OK, effective_ids=True)

    root = identity()
    with ThreadPoolExecutor(1) as other:
        other.submit(identity).result()
        with acting_as(ANA):
            with acting_as(ANA):
                pass
            seen = identity(), other.submit(identity).result()
    assert (*seen, identity()) == (((0, 2001, 0), 2001, [2000, 2001], False), root, root)


@pytest.mark.needs("root")
@pytest.mark.parametrize(("mode", "problem"), [(0o755, None), (0o700, "./train: Permission denied")])
def test_the_program_check_sees_the_submit_directory_as_the_owner(mode: int, problem: str | None) -> None:
    with TemporaryDirectory(dir="/dev/shm") as directory:
        Path(directory).chmod(0o755)
        Path(directory, "train").touch()
        Path(directory, "train").chmod(mode)
        request = an_order(command=("./train",), account=ANA, submit_dir=directory)
        assert check_as_owner(request, "./train", "", Layout(Path("/nonexistent"), (), (), Path)) == problem


def test_secrets_are_never_removed_through_a_planted_link(tmp_path: Path) -> None:
    memory = SecretMemory(tmp_path / "data", [tmp_path])
    (kept := tmp_path / "target" / "kept").mkdir(parents=True)
    memory.directories[0].symlink_to(kept.parent)
    memory.sweep(())
    memory.remove("kept")
    assert kept.is_dir()


def test_a_scope_allows_the_jobs_devices_and_the_nodes_extras(tmp_path: Path) -> None:
    entries = [{"id": "a", "class": "gpu", "paths": ["/dev/zero"]}, *({"id": name, "class": "gpu"} for name in "bc")]
    devices = device_list(tmp_path, *entries, run_as_owner="lab", allowed_devices=("/dev/full", "/dev/unplugged"))
    devices.gpu_paths = {"b": ("/dev/nvidia3",)}
    everyone, access = devices.access(()).scope_paths, devices.access(("a", "b", "c"))
    assert everyone[-1] == "/dev/full"
    assert (access.scope_paths, access.gpus_without_paths) == (("/dev/zero", "/dev/nvidia3", *everyone), ("c",))


def test_a_mig_instance_needs_its_gpu_and_two_capabilities() -> None:
    instances = (MigInstance("m1", "", place=(7, 0)), MigInstance("m2", "", place=(8, 0)))
    minors = "config 1\ngpu3/gi7/access 67\ngpu3/gi7/ci0/access 68\n"
    assert paths_of([Gpu("g", minor=3, mig_instances=instances), Gpu("unknown")], minors) == {
        "g": ("/dev/nvidia3",),
        "m1": ("/dev/nvidia3", "/dev/nvidia-caps/nvidia-cap67", "/dev/nvidia-caps/nvidia-cap68"),
    }


@pytest.mark.parametrize(
    ("fields", "is_installed", "program"),
    [
        ({}, True, "rmctl"),
        ({}, False, sys.executable),
        ({"env": {"PATH": "bin"}}, False, "rmctl"),
        ({"image": "busybox"}, False, "rmctl"),
        ({"owner": "ana", "env": {"PATH": "bin"}}, True, sys.executable),
    ],
)
def test_rmctl_can_mean_the_agents_own(tmp_path: Path, fields: dict, is_installed: bool, program: str) -> None:
    (tmp_path / "rmctl").touch(0o700 if is_installed else 0o600)
    command = with_own_rmctl(an_order(command=("rmctl", "get"), **fields), {}, {"PATH": str(tmp_path)}).command
    assert (command[0], command[-1]) == (program, "get")


@pytest.mark.parametrize(
    ("group", "devices", "allowed", "problem"),
    [
        ("", (), (), "expected the name of a Unix group"),
        (None, ("/dev/null",), (), "--allow-device needs --run-as-owner"),
        ("lab", ("/etc/passwd",), (), '"/etc/passwd" is outside /dev'),
        ("lab", (), ("edge",), "the proxy would run as root"),
    ],
)
def test_invalid_options_are_refused(group: str | None, devices: tuple, allowed: tuple, problem: str) -> None:
    with pytest.raises(UsageError, match=problem):
        check_owner_options(group, devices, allowed)
