"""The external programs that tests require with `@pytest.mark.needs`.

As a script, prints the Debian packages for the missing programs. It runs before the virtual environment exists.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import NamedTuple


class Program(NamedTuple):
    packages: str
    elsewhere: str = ""
    """A glob relative to /usr, for programs that are installed outside PATH."""
    executable: str = ""
    """Defaults to the program's name."""


PROGRAMS = {
    "aardvark-dns": Program("aardvark-dns", "lib/podman/aardvark-dns"),
    "busybox": Program("busybox-static"),
    "catatonit": Program("catatonit"),
    "cc": Program("gcc libc6-dev"),
    "chromium": Program("chromium"),
    "cni": Program("containernetworking-plugins", "lib/cni/portmap", "portmap"),
    "createrepo_c": Program("createrepo-c"),
    "curl": Program("curl"),
    "dbus-daemon": Program("dbus"),
    "dnf": Program("dnf"),
    "docker-registry": Program("docker-registry"),
    "ffmpeg": Program("ffmpeg"),
    "git": Program("git"),
    "gitea": Program("", "local/lib/rmctl-gitea/bin/gitea"),  # Debian has none, so `./dev setup` uses conda-forge
    "haproxy": Program("haproxy", "sbin/haproxy"),
    "ip": Program("iproute2", "sbin/ip"),
    "iptables": Program("iptables", "sbin/iptables"),
    "jq": Program("jq"),
    "keepalived": Program("keepalived", "sbin/keepalived"),
    "kubectl": Program("kubernetes-client"),
    "netavark": Program("netavark", "lib/podman/netavark"),
    "nft": Program("nftables", "sbin/nft"),
    "nginx": Program("nginx", "sbin/nginx"),
    "nginx-stream": Program("libnginx-mod-stream", "lib/nginx/modules/ngx_stream_module.so"),
    "pebble": Program("pebble"),
    "pgbouncer": Program("pgbouncer", "sbin/pgbouncer"),
    "pip-wheel": Program("python3-pip-whl python3-venv", "share/python-wheels/pip-*.whl"),
    "podman": Program("podman runc"),
    "postgres": Program("postgresql", "lib/postgresql/*/bin/initdb", "initdb"),
    "promtool": Program("prometheus"),
    "restic": Program("restic"),
    "rpmbuild": Program("rpm"),
    "rsync": Program("rsync"),
    "srt-live-transmit": Program("srt-tools"),
    "ssh": Program("openssh-client"),
    "sshd": Program("openssh-server", "sbin/sshd"),
    "sudo": Program("sudo"),
    "systemd-analyze": Program("systemd"),
    "tmux": Program("tmux"),
}


@cache
def is_available(name: str) -> bool:
    """The names "root" and "user-namespaces" refer to privileges. Raises KeyError for an unknown name."""
    if name == "root":
        return os.geteuid() == 0
    if name == "user-namespaces":
        return subprocess.run(["sh", "-c", "unshare -rm true"], capture_output=True, check=False).returncode == 0
    program = PROGRAMS[name]
    if shutil.which(program.executable or name):
        return True
    return bool(program.elsewhere) and any(Path("/usr").glob(program.elsewhere))


if __name__ == "__main__":
    print(*(program.packages for name, program in PROGRAMS.items() if program.packages and not is_available(name)))
