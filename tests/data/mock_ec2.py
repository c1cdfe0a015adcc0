"""Serves the demo's EC2 mock, and boots each instance as an agent with its own Podman. Needs volume_fleet.sh.

python tests/data/mock_ec2.py SETTINGS_FILE
"""

from __future__ import annotations

import base64
import os
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from rmctl.cli.demo.ec2 import Ec2
from rmctl.cli.demo.instances import Instances, read_user_data

BOOT = """
PATH=$PATH:/usr/sbin
sed "s|/srv/engine|/srv/$1|" /srv/storage.conf >"$CONTAINERS_STORAGE_CONF"
tar -c -C / --dereference bin/busybox | podman import - registry.example/busybox:1
podman system service --time 0 "unix:///srv/$1.sock" &
echo $! $$ >>/srv/instances.pid
until [ -S "/srv/$1.sock" ]; do sleep 0.2; done
shift
exec "$@"
"""


class PodmanInstances(Instances):
    def __init__(self) -> None:
        self._booted: set[str] = set()

    def ensure_running(self, instance: str, user_data: str, vcpus: int, environment: Mapping[str, str]) -> None:
        if instance in self._booted:
            return
        boot = read_user_data(base64.b64decode(user_data).decode(), len(self._booted))
        self._booted.add(instance)
        flags = (*boot.flags, "--cpu", str(vcpus), "--no-gpus", "--engine", f"unix:/srv/{instance}.sock")
        podman = {"CONTAINERS_CONF": "/srv/containers.conf", "CONTAINERS_STORAGE_CONF": f"/srv/{instance}.conf"}
        subprocess.Popen(
            ["sh", "-ec", BOOT, "boot", instance, sys.executable, "-m", "rmctl", "agent", *flags],
            env={**os.environ, **boot.environment, **environment, **podman},
        )

    def ensure_stopped(self, instance: str) -> None:
        raise AssertionError(f"{instance} was terminated")


def main(settings: Path) -> None:
    ec2 = Ec2(PodmanInstances())
    with ec2.serving() as endpoint:
        settings.write_text(ec2.configure(settings.parent, endpoint))
        while True:
            ec2.sync()
            time.sleep(0.5)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
