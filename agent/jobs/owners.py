"""What an owner node requires of its machine and of an account, and the directories of owners' jobs.

The data directory is private, so those directories are next to it:

    /var/lib/rmctl-work/UID        root's, so that the owner cannot replace a job directory
    /var/lib/rmctl-work/UID/JOB    the owner's; anything inside is accessed only with `acting_as`
"""

from __future__ import annotations

import grp
import os
import pwd
import shutil
import stat
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from rmctl.agent.errors import InvalidSettings, InvalidSpec, JobRejected
from rmctl.agent.files.directories import remove_tree
from rmctl.agent.jobs.fork_client import ISOLATED_PYTHON, ROOT
from rmctl.agent.jobs.handover import socket_directory
from rmctl.agent.shim import cgroups
from rmctl.agent.shim.accounts import SYSTEM_CALLS, Account, acting_as
from rmctl.agent.shim.files import PRIVATE_DIRECTORY
from rmctl.agent.start_request import StartRequest
from rmctl.resources.quoting import quoted
from rmctl.resources.records.effect import NO_ACCOUNT, NO_PROGRAM

FLAG = "--run-as-owner"
MIN_UID = 1000
NOBODY = 65534
PUBLIC_DIRECTORY = 0o755
ENTER_JOB = """\
import sys
sys.path.append(sys.argv[1])
from rmctl.agent.shim.owner_command import main
main(*sys.argv[2:])
"""


def prepare_node(group: str, data: Path) -> None:
    """Check the machine, and create the data and work directories. Raises InvalidSettings and OSError."""
    requirements = {
        "root; install the drop-in with-owners.conf": os.geteuid() == 0,
        "systemd and busctl": Path("/run/systemd/system").is_dir() and shutil.which("busctl", path=os.defpath),
        "cgroup v2": Path(cgroups.HIERARCHY, "cgroup.controllers").exists(),
        "a 64-bit x86, Arm or RISC-V machine": SYSTEM_CALLS,
    }
    for requirement, is_met in requirements.items():
        if not is_met:
            raise InvalidSettings(f"{FLAG} needs {requirement}")
    try:
        grp.getgrnam(group)
    except (KeyError, ValueError):
        raise InvalidSettings(f"{FLAG}: this machine has no group {quoted(group)}") from None
    work = work_directory(data)
    advice = "use a path such as --data /var/lib/rmctl-agent"
    if any(socket_directory(path).parent != path for path in (data, work)):
        raise InvalidSettings(f"{FLAG}: {data} is too long for the jobs' sockets; {advice}")
    for path in (*reversed(data.parents), *reversed(data.resolve().parents), data, work):
        if not os.path.lexists(path):
            path.mkdir()
            path.chmod(PUBLIC_DIRECTORY)
        status = path.stat()
        is_protected = not status.st_mode & 0o022 or (status.st_mode & stat.S_ISVTX and path not in (data, work))
        if status.st_uid or path.lstat().st_uid or not is_protected:
            raise InvalidSettings(f"{FLAG}: users other than root can change {path}; {advice}")
        if path in (*work.parents, work) and not status.st_mode & stat.S_IXOTH:
            raise InvalidSettings(f"{FLAG}: owners cannot enter {path} to reach their jobs' directories; {advice}")
    data.chmod(PRIVATE_DIRECTORY)


def with_account(request: StartRequest, group: str, node: str) -> StartRequest:
    """Look up the job's owner, which can block on a directory service. Raises JobRejected."""
    if not group:
        raise JobRejected(NO_PROGRAM, f"{node} does not run jobs as their owner; start its agent with {FLAG}")
    if request.image or request.proxy:
        raise InvalidSpec("image: a job that runs as its owner cannot use the container engine")
    if request.submit_dir[:1] not in ("", "/") or "\0" in request.submit_dir:
        raise InvalidSpec(f"submitDir: expected an absolute path, got {quoted(request.submit_dir)}")
    with suppress(KeyError, ValueError):
        user = pwd.getpwnam(request.owner)
        groups = os.getgrouplist(user.pw_name, user.pw_gid)
        if user.pw_name == request.owner and grp.getgrnam(group).gr_gid in groups:
            if user.pw_uid < MIN_UID or user.pw_uid == NOBODY or user.pw_name == "nobody":
                problem = f"{quoted(request.owner)} is a system account (UID {user.pw_uid}) on {node}"
                raise JobRejected(NO_ACCOUNT, f"{problem}; jobs need a UID from {MIN_UID} up, other than nobody's")
            account = Account(user.pw_uid, user.pw_gid, groups, user.pw_dir, user.pw_shell or "/bin/sh")
            return replace(request, account=account)
    raise JobRejected(NO_ACCOUNT, f"{node} has no account {quoted(request.owner)} in group {group}")


def entry_command(instance_directory: Path) -> tuple[str, ...]:
    """Return the prefix that runs a command in an owner's job."""
    return (*ISOLATED_PYTHON, ENTER_JOB, ROOT, str(instance_directory))


def work_directory(data: Path) -> Path:
    return data.with_name(f"{data.name.removesuffix('-agent')}-work")


def jobs_directory(data: Path, account: Account | None) -> Path:
    """Return the parent of the directories of this account's jobs, or of the jobs without an owner."""
    return data / "jobs" if account is None else work_directory(data) / str(account.uid)


def create_job_directory(data: Path, account: Account, name: str) -> None:
    """Idempotent. The job's directory in `data` is root's, and marks the job as having data on this node."""
    (data / "jobs").mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
    (data / "jobs" / name).mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
    (parent := jobs_directory(data, account)).mkdir(exist_ok=True)
    parent.chmod(PUBLIC_DIRECTORY)
    (parent / name).mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
    os.chown(parent / name, account.uid, account.gid)


def remove_job_directory(data: Path, name: str) -> None:
    """Empty a job's directory as its owner, whose account may no longer exist, and remove it. Raises OSError."""
    for parent in work_directory(data).glob("[0-9]*"):
        if os.path.lexists(parent / name):
            with suppress(PermissionError), acting_as(Account(int(parent.name), NOBODY)):
                remove_tree(parent / name)
            (parent / name).rmdir()
