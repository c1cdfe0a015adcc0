"""Empty machines for `rmctl setup`, each with its own systemd, journal, sshd, sudo, file system and network.

Machine N has the addresses 203.0.113.N (public), 10.77.0.N (private) and 172.17.0.1 (a container bridge), and no route
out. The client `laptop` is only on the public network. The user ops has the sudo password PASSWORD. Every machine sees
`Site.shared` as /srv/shared, the checkout as /srv/checkout, and the tests' libraries as /srv/libraries.
Its `python3` has the version of the tests' own.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest

from tests.support import lab
from tests.support.lab import EARLY, Lab
from tests.support.lan import network_namespace
from tests.support.waiting import until

PASSWORD = "it's a $ecret"
NUMBERS = {"a": 1, "b": 2, "c": 3, "d": 4, "e": 5, "laptop": 254}
UNITS = lab.BASE_UNITS | {
    "multi-user.target": f"{EARLY}Wants=dbus.service systemd-journald.service sshd.service\n",
    "sysinit.target": f"{EARLY}After=systemd-journald.service\n",
    "systemd-journald.socket": f"{EARLY}[Socket]\nListenStream=/run/systemd/journal/stdout\n"
    "ListenDatagram=/run/systemd/journal/socket\nPassCredentials=yes\n",
    "systemd-journald.service": f"{EARLY}Requires=systemd-journald.socket\n[Service]\nType=notify\n"
    "ExecStart=/lib/systemd/systemd-journald\nStandardOutput=null\n",
    "sshd.service": "[Service]\nExecStart=/usr/sbin/sshd -D -e -f /dev/null -o PasswordAuthentication=no\n",
    "rmctl-.service.d/limits.conf": "[Service]\nLimitNOFILE=4096\nLimitMEMLOCK=64K\n",  # a container may not raise them
}
BOOT = f"""\
[ $$ = 1 ]
mount --make-rprivate /
hostname $NAME
mkdir -p root/{{usr,etc,proc,sys,dev,run,tmp,opt,home,root,old,var/{{lib,log,tmp}},srv/{{shared,checkout,libraries}}}}
mount --bind root root
for path in usr etc; do
    mkdir -p $path/{{upper,work}}
    mount -t overlay -o lowerdir=/$path,upperdir=$path/upper,workdir=$path/work overlay root/$path
done
mount --bind -o ro ../shared root/srv/shared
mount --bind -o ro "$CHECKOUT" root/srv/checkout
mount --bind -o ro "$LIBRARIES" root/srv/libraries
mkdir -p root/srv/python
mount --bind -o ro "$PYTHON" root/srv/python
cd root
for path in bin sbin lib lib64; do ln -sfn usr/$path $path; done
ln -sfn /run var/run
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,rw proc/sys/net
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 none sys/fs/cgroup
for path in run dev; do mount -t tmpfs -o mode=755 tmpfs $path; done
for node in "null c 1 3" "zero c 1 5" "random c 1 8" "urandom c 1 9" "tty c 5 0" "ptmx c 5 2"; do
    mknod -m 666 dev/$node
done
mkdir dev/{{shm,pts}} run/sshd
chmod 1777 dev/shm tmp var/tmp
mount -t devpts -o newinstance,gid=5,mode=620,ptmxmode=666 devpts dev/pts
pivot_root . old
cd /
umount -l old
[ -e /home/ops ] || bash -e /srv/shared/first-boot
exec env -i container=other SYSTEMD_UNIT_PATH=/etc/systemd/system:/run/systemd/transient:/srv/shared/units \\
    SYSTEMD_GENERATOR_PATH=/nonexistent SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/nonexistent \\
    {lab.SYSTEMD} --system --unit=multi-user.target --log-target=journal
"""
FIRST_BOOT = """\
rm -rf /etc/{systemd/system,rmctl,pip.conf,xdg/pip,machine-id,hostname,hosts,resolv.conf,environment,ssh/*}
rm -rf /usr/local/bin
mkdir /etc/systemd/system /usr/local/bin
if ! [ -e /usr/bin/$PYTHON_NAME ]; then  # a link would hide its library from a virtual environment
    printf '#!/bin/sh\\nexec /srv/python/bin/%s "$@"\\n' $PYTHON_NAME >/usr/local/bin/python3
    chmod +x /usr/local/bin/python3
fi
sed -i -E '/^(rmctl|rmctl-agent|ops):/d' /etc/{passwd,group,shadow,gshadow}
tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' $NAME | cat - /srv/shared/hosts >/etc/hosts
printf '[Journal]\\nReadKMsg=no\\nAudit=\\nStorage=volatile\\n' >/etc/systemd/journald.conf
printf 'Defaults env_reset,use_pty,umask=077\\nops ALL=(ALL:ALL) ALL\\n' >/etc/sudoers
useradd --create-home --shell /bin/bash ops
echo "ops:$PASSWORD" | chpasswd --crypt-method SHA256
usermod --password '*' root
install -m 600 /srv/shared/ssh/id_ed25519 /etc/ssh/ssh_host_ed25519_key
install -D /srv/shared/ssh/authorized_keys ~root/.ssh/authorized_keys
cp -r /srv/shared/ssh /home/ops/.ssh
chown -R ops /home/ops
"""


class Machine(Lab):
    def logs(self) -> str:
        return self.run("root", "journalctl --output=cat --lines=20").out


class Site:
    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.shared = directory / "shared"
        self.machines: dict[str, Machine] = {}
        self.dns: dict[str, str] = {}
        """The machine that each host name points at."""
        self._directory, self._cleanup = directory, cleanup
        self._power: dict[str, ExitStack] = {}
        self._write_shared_files()
        self._switch = self._add_namespace("switch")
        _ip(self._switch, "link add public up type bridge", "link add private up type bridge")

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def add(self, name: str, number: int = 0) -> None:
        """A machine that is not in NUMBERS needs a number. It loses power when the calling thread ends."""
        namespace = self._add_namespace(name)
        _ip(namespace, "link set lo up", "link add docker0 type bridge", "address add 172.17.0.1/16 dev docker0")
        networks = {"public": "203.0.113"} if name == "laptop" else {"public": "203.0.113", "private": "10.77.0"}
        for bridge, network in networks.items():
            _ip(self._switch, f"link add {bridge}-{name} up master {bridge} type veth peer {bridge}0 netns {namespace}")
            _ip(
                namespace, f"address add {network}.{number or NUMBERS[name]}/24 dev {bridge}0", f"link set {bridge}0 up"
            )
        (self._directory / name).mkdir()
        self.boot(name)

    def boot(self, name: str) -> None:
        power = self._power[name] = self._cleanup.enter_context(ExitStack())
        (cgroup := lab.find_hierarchy() / self._namespace(name)).mkdir()
        power.callback(until, lambda: lab.remove_cgroup(cgroup))
        enter = f"setpriv --pdeathsig KILL nsenter --net=/run/netns/{self._namespace(name)}"
        unshare = "unshare --pid --fork --kill-child --mount --cgroup --ipc --uts"
        paths = {"PATH": lab.PATH, "CHECKOUT": str(lab.ROOT), "LIBRARIES": sysconfig.get_path("purelib")}
        paths |= {"PYTHON": sys.base_prefix, "PYTHON_NAME": f"python{sysconfig.get_python_version()}"}
        holder = subprocess.Popen(
            ["sh", "-ec", f'echo 0 > {cgroup}/cgroup.procs; exec {enter} {unshare} bash -ec "$0"', BOOT],
            cwd=self._directory / name,
            env={"NAME": name, "PASSWORD": PASSWORD, **paths},
            stdin=subprocess.DEVNULL,
            umask=0o022,
        )
        power.callback(holder.wait)
        power.callback(holder.kill)
        machine = self.machines[name] = Machine(until(psutil.Process(holder.pid).children)[0].pid)
        until(
            lambda: (
                holder.poll() is not None or ":0016 00000000:0000" in Path(f"/proc/{machine.pid}/net/tcp").read_text()
            )
        )
        assert holder.poll() is None, f"{name} did not boot; see the standard error"
        power.callback(lab.kill_services, psutil.Process(machine.pid))

    def power_off(self, name: str) -> None:
        self._power[name].close()

    def point(self, host_name: str, name: str) -> None:
        """Resolve a host name to a machine's public address, on the machines that are running and on new ones."""
        self.dns[host_name] = name
        records = "".join(f"203.0.113.{NUMBERS[target]} {host} # DNS\n" for host, target in self.dns.items())
        (self.shared / "hosts").write_text(records)
        for machine in self.machines.values():
            if psutil.pid_exists(machine.pid):
                machine.ok("root", "sed -i -e '1r /srv/shared/hosts' -e '/# DNS$/d' /etc/hosts")

    def disk(self, name: str) -> Path:
        """Return the directory that holds a machine's files, except /etc and /usr, even while it is off."""
        return self._directory / name / "root"

    @contextmanager
    def inside(self, name: str) -> Iterator[None]:
        """Put this thread, and the threads and sockets that it creates, on a machine's network."""
        with network_namespace(Path("/run/netns", self._namespace(name))):
            yield

    def reinstall(self, name: str) -> None:
        self.power_off(name)
        shutil.rmtree(self._directory / name)
        (self._directory / name).mkdir()
        self.boot(name)

    def _namespace(self, name: str) -> str:
        return f"{self._directory.name}-{name}"

    def _add_namespace(self, name: str) -> str:
        subprocess.run(["ip", "netns", "add", self._namespace(name)], check=True)
        self._cleanup.callback(subprocess.run, ["ip", "netns", "delete", self._namespace(name)], check=True)
        return self._namespace(name)

    def _write_shared_files(self) -> None:
        (self.shared / "ssh").mkdir(parents=True)
        subprocess.run(
            ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.shared / "ssh/id_ed25519"], check=True
        )
        key = (self.shared / "ssh/id_ed25519.pub").read_text()
        hosts = "".join(f"Host {name}\n  HostName 203.0.113.{number}\n" for name, number in NUMBERS.items())
        files = {
            "first-boot": FIRST_BOOT,
            "hosts": "",
            "ssh/authorized_keys": key,
            "ssh/known_hosts": f"203.0.113.* {key}",
            "ssh/config": f"KexAlgorithms curve25519-sha256\n{hosts}",  # the default costs ten times as much
            **{f"units/{name}": text for name, text in UNITS.items()},
        }
        for name, text in files.items():
            (self.shared / name).parent.mkdir(parents=True, exist_ok=True)
            (self.shared / name).write_text(text)


@contextmanager
def a_site(*names: str) -> Iterator[Site]:
    if reason := lab.find_obstacle():
        pytest.skip(f"cannot boot a private systemd: {reason}")
    with tempfile.TemporaryDirectory(prefix="rmctl-setup-") as directory, ExitStack() as cleanup:
        site = Site(Path(directory), cleanup)
        for name in ("laptop", *names):
            site.add(name)
        yield site


def _ip(namespace: str, *commands: str) -> None:
    subprocess.run(["ip", "-n", namespace, "-batch", "-"], input="\n".join(commands), text=True, check=True)
