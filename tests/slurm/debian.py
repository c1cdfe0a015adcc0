"""Runs Debian's Slurm, with two nodes on this machine.

The packages are unpacked into `.slurm_cache`, not installed, so the machine gets no user, service or `sbatch` command.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from pathlib import Path

from tests.slurm.transcripts import FIRST_JOB_ID
from tests.support.waiting import until

CACHE = Path(__file__).resolve().parents[2].joinpath(".slurm_cache").resolve()
PACKAGES = ("slurmctld", "slurmd", "slurm-client", "slurmdbd", "munge", "mariadb-server-core")
NODES = ("n1", "n2")
CPUS_PER_NODE = 2
STATE, HOMES = "/run/slurm", "/run/home"
PARTITION = "general"
"""Slurm reserves the name of rmctl's pool, "default". This name has the same width."""
DATABASE_PORT, ACCOUNTING_PORT = 3306, 6819

PREPARE = f"""
    ip link set lo up
    ip address add 127.0.0.2/8 dev lo  # Slurm's lookups fail while 127.0.0.1 is the only address
    mount -t tmpfs -o mode=755 run /run
    mkdir -p /run/etc /run/work /run/munge {HOMES} {STATE}/state {STATE}/n1 {STATE}/n2
    mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work etc /etc
    mount -t overlay -o lowerdir='{CACHE}/usr:/usr' usr /usr
    echo 127.0.0.1 localhost head n1 n2 >/etc/hosts
    sed -i -E '/^(ana|ben):|^[^:]*:x:200[12]:/d' /etc/passwd /etc/group /etc/shadow
    for account in ana:2001 ben:2002; do
        user=${{account%:*}} id=${{account#*:}}
        echo $user:x:$id:$id::{HOMES}/$user:/bin/bash >>/etc/passwd
        echo $user:x:$id: >>/etc/group
        echo $user:*::::::: >>/etc/shadow  # --export=NONE logs in with su
        install -d -o $id -g $id {HOMES}/$user
    done
    mknod /run/gpu0 c 60 0
    mknod /run/gpu1 c 60 1
    mkdir -p /etc/slurm
    echo 'Name=gpu File=/run/gpu[0-1] Flags=nvidia_gpu_env' >/etc/slurm/gres.conf
    mungekey --keyfile /run/munge.key
    munged --force --key-file /run/munge.key --log-file {STATE}/munged.log --seed-file /run/munge/seed
"""
SETTINGS = f"""\
ClusterName=rmctl
SlurmctldHost=head
SlurmUser=root
StateSaveLocation={STATE}/state
SlurmdSpoolDir={STATE}/%n
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/slurmd-%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
EnforcePartLimits=ALL
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=100
GresTypes=gpu
# rmctl also cancels a job whose dependency has failed.
DependencyParameters=kill_invalid_depend
# By default, Slurm waits up to 3 seconds to start a job, and 2 minutes to restart a requeued one.
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=2
AuthInfo=cred_expire=5
FirstJobId={FIRST_JOB_ID}
NodeName=n1 Port=17001 CPUs={CPUS_PER_NODE} RealMemory=4000 Gres=gpu:2
NodeName=n2 Port=17002 CPUs={CPUS_PER_NODE} RealMemory=4000 Gres=gpu:2
PartitionName={PARTITION} Nodes=ALL Default=YES
"""
ACCOUNTING = """\
AccountingStorageType=accounting_storage/slurmdbd
AccountingStoreFlags=job_comment
AccountingStorageTRES=gres/gpu
"""
DATABASE = """\
DbdHost=head
SlurmUser=root
PidFile=/run/slurmdbd.pid
StorageType=accounting_storage/mysql
StorageHost=127.0.0.1
StorageUser=root
"""


def unpack() -> None:
    """Download and unpack the packages, with the dependencies that this machine lacks, unless that is done."""
    if (CACHE / "usr").exists():
        return
    archives, tree = CACHE / "archives", CACHE / "tree"
    (archives / "partial").mkdir(parents=True, exist_ok=True)
    options = ("--download-only", "--reinstall", "--no-install-recommends", f"-oDir::Cache::archives={archives}")
    subprocess.run(("apt-get", "install", "-qqy", "-oDebug::NoLocking=1", *options, *PACKAGES), check=True)
    for package in archives.glob("*.deb"):
        subprocess.run(("dpkg", "--extract", package, tree), check=True)
    for program in tree.glob("usr/sbin/*-wlm"):
        program.with_name(program.name.removesuffix("-wlm")).symlink_to(program.name)
    (tree / "usr").rename(CACHE / "usr")
    shutil.rmtree(tree)
    shutil.rmtree(archives)


def start(*, accounting: bool) -> None:
    """Start the daemons, and return once both nodes are idle. They end with the caller's PID namespace."""
    assert os.getpid() == 1, "this mounts over /usr, /etc and /run, so it needs its own namespaces"
    socket.sethostname("head")
    _shell(PREPARE)
    Path("/etc/slurm/slurm.conf").write_text(SETTINGS + (ACCOUNTING if accounting else ""))
    try:
        if accounting:
            _start_accounting()
        _start_daemon("slurmctld", "slurmctld -D")
        for node in NODES:
            _start_daemon(node, f"unshare --uts sh -c 'hostname {node} && exec slurmd -D -N {node}'")
        until(_node_states, lambda states: states == f"{len(NODES)} idle\n")
    except AssertionError:
        _shell(f"tail -n 20 {STATE}/*.log >&2")
        raise


def _start_accounting() -> None:
    _shell("mkdir /run/mariadb; install -m 600 /dev/null /etc/slurm/slurmdbd.conf")
    Path("/etc/slurm/slurmdbd.conf").write_text(DATABASE)
    paths = "--datadir=/run/mariadb --socket=/run/mariadb.sock --tmpdir=/run"
    _start_daemon("mariadb", f"mariadbd --no-defaults --user=root --skip-grant-tables --bind-address=127.0.0.1 {paths}")
    until(lambda: _is_listening(DATABASE_PORT))
    _start_daemon("slurmdbd", "slurmdbd -D")
    until(lambda: _is_listening(ACCOUNTING_PORT))


def _start_daemon(name: str, command: str) -> None:
    _shell(f"{command} >{STATE}/{name}.log 2>&1 &")


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _shell(script: str) -> None:
    subprocess.run(("sh", "-ec", script), check=True)


def _node_states() -> str:
    return subprocess.run(("sinfo", "-h", "-o", "%D %t"), capture_output=True, text=True, check=False).stdout
