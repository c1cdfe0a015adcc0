"""A shared cluster under a private systemd: a server, the owner nodes n1 and n2, and real Unix accounts.

Everything runs in new namespaces and from the shipped units, so the machine gains no user, unit or file. Import the
fixture `lab`, which is shared by a module's tests:

    lab.ok("ana", "sbatch --wrap 'id -un'")
    until(lambda: lab.read("/home/ana/slurm-1.out"))
    lab.ok("root", "systemctl restart n1")    # the units are rmctl-server, n1 and n2

ana and ben are members of the group lab, and eve is not. A node has its own host name, and its data in /var/lib/NODE.
Its GPUs are /dev/NODE-gpu0 and /dev/NODE-gpu1, which have no driver: opening an allowed one fails with ENXIO.
"""

from __future__ import annotations

import compileall
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.support.cli_runs import CliResult
from tests.support.waiting import TIMEOUT_SECONDS, until

ROOT = Path(__file__).absolute().parents[2]
UNITS = ROOT / "cli" / "units"
PATH = "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"
SYSTEMD = "/lib/systemd/systemd"
USERS = {"rmctl": 990, "ana": 2001, "ben": 2002, "eve": 2003}
MEMBERS = ("ana", "ben")
NODES = {"n1": "127.0.0.2", "n2": "127.0.0.3"}
GPU_MAJOR = 60  # reserved for local use
SERVER_FLAGS = "--http head:7443 --members lab"
ADMIN = "unix:/var/lib/rmctl/rmctl.sock"
BOOT = f"""\
[ $$ = 1 ]
exec 3<"$CHECKOUT" 4<"$VENV" 5<"$PYTHON" 6<.
mount --make-rprivate /
mount -t proc proc /proc
mount --bind -o ro /proc/sys /proc/sys
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 none /sys/fs/cgroup
for path in /run /tmp /var/tmp /var/log /var/lib /home /root /usr/local/bin /dev; do
    mount -n -t tmpfs -o mode=755 tmpfs $path
done
restore() {{ [ -e "$2" ] || {{ mkdir -p "$2"; mount --no-canonicalize --bind /proc/self/fd/$1 "$2"; }}; }}
restore 3 "$CHECKOUT"; restore 4 "$VENV"; restore 5 "$PYTHON"; restore 6 /run/lab
exec 3<&- 4<&- 5<&- 6<&-
cd /dev
for node in "null c 1 3" "zero c 1 5" "full c 1 7" "random c 1 8" "urandom c 1 9" "tty c 5 0" "ptmx c 5 2"; do
    mknod -m 666 $node
done
mkdir shm pts /run/upper /run/work
chmod 1777 shm /tmp /var/tmp
mount -t devpts -o newinstance,gid=5,mode=620,ptmxmode=666 devpts pts
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
cd /
sh -e /run/lab/setup.sh
exec env -i container=other SYSTEMD_UNIT_PATH=/run/lab/units:/run/systemd/transient \\
    SYSTEMD_GENERATOR_PATH=/nonexistent SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/nonexistent \\
    {SYSTEMD} --system --unit=lab.target --log-target=null
"""
RESET = f"""\
set -e
hostname head
sed -i -E '/^rmctl(-agent)?:/d' /etc/passwd /etc/group
cd /run/lab/units
rm rmctl-server.service {" ".join(f"{node}.service" for node in NODES)}
mkdir rmctl-.service.d /run/opt /run/opt-work
cat > rmctl-.service.d/zz-lab.conf
mount --bind . /etc/systemd/system
mount -t overlay -o lowerdir=/opt,upperdir=/run/opt,workdir=/run/opt-work overlay /opt
mkdir -p /opt/rmctl/share/rmctl
cp -r {UNITS} /opt/rmctl/share/rmctl/systemd
"""
SERVER_DROP_INS = "/etc/systemd/system/rmctl-server.service.d"
SERVER_ACCESS = "ProtectHome=read-only\nPrivateTmp=no"
"""The checkout may be in /home or /tmp."""
EARLY = "[Unit]\nDefaultDependencies=no\n"
BASE_UNITS = {
    "lab.target": f"{EARLY}Wants=dbus.socket dbus.service\n",
    "sysinit.target": EARLY,
    "dbus.socket": f"{EARLY}[Socket]\nListenStream=/run/dbus/system_bus_socket\n",
    "dbus.service": f"{EARLY}Requires=dbus.socket\n[Service]\nType=notify\n"
    "ExecStart=/usr/bin/dbus-daemon --system --address=systemd: --nofork --nopidfile --systemd-activation\n",
}


class Lab:
    """`pid` is the private systemd's PID, as seen from outside."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def command(self, user: str, script: str) -> list[str]:
        """Return the command line that runs a shell script as a user, in that user's home directory."""
        home = "/root" if user == "root" else f"/home/{user}"
        variables = [f"PATH={PATH}", f"HOME={home}", f"USER={user}", f"LOGNAME={user}", "LANG=C.UTF-8"]
        return [
            *("nsenter", f"--target={self.pid}", "--all"),
            *("setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"),
            *("env", "-i", f"--chdir={home}", *variables, *([f"RMCTL_SERVER={ADMIN}"] if user == "root" else [])),
            *("bash", "-c", script),
        ]

    def run(self, user: str, script: str, stdin: str = "", timeout: float = TIMEOUT_SECONDS) -> CliResult:
        """Run a script. For root, rmctl uses the server's socket, and so acts as an admin."""
        done = subprocess.run(
            self.command(user, script), input=stdin, capture_output=True, text=True, timeout=timeout, check=False
        )
        return CliResult(done.returncode, done.stdout, done.stderr)

    def ok(self, user: str, script: str, stdin: str = "", timeout: float = TIMEOUT_SECONDS) -> str:
        """Run a script that must succeed, and return its output."""
        result = self.run(user, script, stdin, timeout)
        assert result.code == 0, f"{script}: {result}\n{self.logs()}"
        return result.out

    def path(self, path: str) -> Path:
        """Return the path under which the test reaches one of the lab's files, unless it is an absolute symlink."""
        return Path(f"/proc/{self.pid}/root{path}")

    def read(self, path: str) -> str:
        """Return a file's text, which is empty if the file does not exist."""
        with suppress(FileNotFoundError):
            return self.path(path).read_text(encoding="utf-8")
        return ""

    def write(self, user: str, path: str, text: str) -> None:
        """Write an executable file as a user. A relative path is in the user's home directory."""
        self.ok(user, f"cat > {path} && chmod +x {path}", text)

    def logs(self) -> str:
        return "\n".join(f"{unit}:\n{self.read(f'/var/log/{unit}.log')[-3000:]}" for unit in ("rmctl-server", *NODES))

    def start(self) -> None:
        """Start the server and the agents, and log the members in."""
        self.ok("root", "systemctl start rmctl-server && rmctl server status --wait")
        for node in NODES:
            token = f"echo RM_JOIN_TOKEN=$(rmctl node token {node}) > /etc/rmctl/{node}.env"
            self.ok("root", f"{token} && systemctl start {node}")
        for member in MEMBERS:
            self.ok(member, "rmctl login")
        until(self.logs, lambda logs: logs.count("rmctl agent ready") == len(NODES))


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with a_lab() as started:
        yield started


@contextmanager
def a_lab(agent_flags: str = "--capacity 4") -> Iterator[Lab]:
    with booted(agent_flags) as machine:
        machine.start()
        yield machine


@contextmanager
def a_fresh_machine() -> Iterator[Lab]:
    """Boot the host `head` with rmctl in /opt/rmctl, but without its units and accounts, as the guides expect it."""
    with booted() as machine:
        machine.ok("root", RESET, _overrides(""))
        machine.ok(
            "root", f"mkdir {SERVER_DROP_INS} && cat > {SERVER_DROP_INS}/zz-access.conf", _overrides(SERVER_ACCESS)
        )
        yield machine


@contextmanager
def booted(agent_flags: str = "") -> Iterator[Lab]:
    """Boot the private systemd without starting rmctl. Skips the test where that is impossible."""
    if reason := find_obstacle():
        pytest.skip(f"cannot boot a private systemd: {reason}")
    for package in (ROOT / "rmctl", *(path for path in (ROOT / "rmctl").iterdir() if path.is_symlink())):
        compileall.compile_dir(package, quiet=2)  # the lab's users cannot write the cache
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="rmctl-lab-")))
        _write_configuration(directory, agent_flags)
        (cgroup := find_hierarchy() / directory.name).mkdir()
        cleanup.callback(until, lambda: remove_cgroup(cgroup))
        unshare = "unshare --pid --fork --kill-child --mount --cgroup --net --ipc --uts"
        holder = subprocess.Popen(
            ["sh", "-ec", f'echo 0 > {cgroup}/cgroup.procs; exec setpriv --pdeathsig KILL {unshare} sh -ec "$0"', BOOT],
            cwd=directory,
            env={"PATH": PATH, "CHECKOUT": str(ROOT), "VENV": sys.prefix, "PYTHON": sys.base_prefix},
            stdin=subprocess.DEVNULL,
            umask=0o022,
        )
        cleanup.callback(holder.wait)
        cleanup.callback(holder.kill)  # the kernel then kills every process in the PID namespace
        machine = Lab(until(psutil.Process(holder.pid).children)[0].pid)
        until(lambda: holder.poll() is not None or machine.path("/run/lab/setup.sh").exists())
        until(lambda: holder.poll() is not None or machine.path("/run/dbus/system_bus_socket").exists())
        assert holder.poll() is None, "the private systemd did not boot; see the standard error"
        if (python := machine.run("ana", f"{sys.executable} -c 'import rmctl'")).code:
            pytest.skip(f"other users cannot run this checkout: {python.err}")
        cleanup.callback(kill_services, psutil.Process(machine.pid))
        yield machine


def kill_services(systemd: psutil.Process) -> None:
    """Let systemd reap its processes. The kernel discards the CPU time of those that die with the PID namespace."""
    processes = systemd.children(recursive=True)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(processes, TIMEOUT_SECONDS)


def find_obstacle() -> str:
    if os.geteuid() != 0:
        return "the tests are not running as root"
    for program in (SYSTEMD, "busctl", "dbus-daemon", "ip", "nsenter", "setpriv", "unshare"):
        if not shutil.which(program, path=PATH):
            return f"{program} is not installed"
    if not os.access(find_hierarchy(), os.W_OK):
        return "there is no writable cgroup v2 hierarchy"
    probe = ["unshare", "--pid", "--fork", "--mount", "--cgroup", "--net", "true"]
    return subprocess.run(probe, capture_output=True, text=True, check=False).stderr.strip()


def find_hierarchy() -> Path:
    mounts = (line.split() for line in Path("/proc/mounts").read_text(encoding="utf-8").splitlines())
    return Path(next((mount[1] for mount in mounts if mount[2] == "cgroup2"), "/nonexistent"))


def remove_cgroup(cgroup: Path) -> bool:
    for path, _, _ in os.walk(cgroup, topdown=False):
        with suppress(OSError):  # its processes are still exiting
            Path(path).rmdir()
    return not cgroup.exists()


def _write_configuration(directory: Path, agent_flags: str) -> None:
    files = {f"units/{name}": text for name, text in BASE_UNITS.items()}
    files["units/rmctl-server.service"] = (UNITS / "rmctl-server.service").read_text() + _overrides(
        f'Environment="RMCTL_SERVER_FLAGS={SERVER_FLAGS}"\n{SERVER_ACCESS}'
    )
    setup = [
        "ip link set lo up; echo head > /etc/hostname; rm -rf /etc/rmctl /etc/hosts; mkdir /etc/rmctl",
        "printf '127.0.0.1 localhost head\\n' > /etc/hosts",
        "sed -i -E '/^(rmctl|ana|ben|eve|lab):|^[^:]*:[^:]*:(990|200[0-3]):/d' /etc/passwd /etc/group",
        f"echo lab:x:2000:{','.join(MEMBERS)} >> /etc/group",
        f"ln -s {sys.prefix}/bin/rmctl /usr/local/bin/rmctl",
    ]
    for user, uid in USERS.items():
        setup += [
            f"echo {user}:x:{uid}:{uid}::/home/{user}:/bin/bash >> /etc/passwd; echo {user}:x:{uid}: >> /etc/group",
            f"install -d -m 750 -o {uid} -g {uid} /home/{user}",
        ]
    for number, (node, address) in enumerate(NODES.items()):
        gpus = {f"GPU-{number:08}-0000-0000-0000-{index:012}": f"/dev/{node}-gpu{index}" for index in range(2)}
        devices = [{"id": gpu, "class": "gpu", "paths": [path]} for gpu, path in gpus.items()]
        files[f"{node}.json"] = json.dumps(devices)
        setup.append(f"echo {address} {node} >> /etc/hosts")
        setup += [f"mknod -m 666 {path} c {GPU_MAJOR} {2 * number + index}" for index, path in enumerate(gpus.values())]
        flags = f"--address {address} --devices /run/lab/{node}.json --engine none {agent_flags}"
        unit = (UNITS / "rmctl-agent.service").read_text() + (UNITS / "with-owners.conf").read_text()
        unit = unit.replace("%l", node).replace("/var/lib/rmctl-agent", f"/var/lib/{node}/rmctl-agent")
        files[f"units/{node}.service"] = unit.replace(
            "ExecStart=/", f"""ExecStart=unshare --uts sh -c 'hostname {node} && exec "$$0" "$$@"' /"""
        ) + _overrides(
            f"StateDirectory=\nStateDirectory={node}/rmctl-agent\nEnvironmentFile=/etc/rmctl/{node}.env\n"
            f'Environment=RM_AGENTS=unix:/var/lib/rmctl/agents.sock "RMCTL_AGENT_FLAGS={flags}"'
        )
    (directory / "units").mkdir()
    directory.chmod(0o755)
    for name, text in (files | {"setup.sh": "\n".join(setup)}).items():
        (directory / name).write_text(text, encoding="utf-8")


def _overrides(settings: str) -> str:
    """There is no journal, and a container may not raise its resource limits."""
    common = "StandardOutput=append:/var/log/%N.log\nLimitNOFILE=4096\nLimitMEMLOCK=64K\nRestartSec=0.2"
    return f"[Service]\n{common}\n{settings}\n"
