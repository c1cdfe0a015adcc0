"""Cloud instances that really boot: each is a new machine of a site, which runs its user data as cloud-init would.

The image is Debian with the packages that the boot script asks for. apt has no sources, pip has only the site's wheels,
and the agent finds the machine's own mock metadata service. As on GCP, the user data runs at every boot.
"""

from __future__ import annotations

import base64
import json
import re
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from rmctl.agent.notices import ENDPOINT_VARIABLE
from rmctl.controllers.runtime.environment import Threads
from tests.simulation.model.cloud import Fault, LaunchCall
from tests.support.cloud_sites import Ec2
from tests.support.metadata_service import MetadataServer, metadata_service
from tests.support.setup_clients import WHEELS
from tests.support.ssh_hosts import Site

FIRST_NUMBER = 11
TIMEOUT_SECONDS = 600
IMAGE = f"""set -e
rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/* /etc/apt/apt.conf.d/*
mkdir -p /var/lib/dpkg /var/lib/apt/lists/partial /var/cache/apt/archives/partial /etc/rmctl
cp /srv/shared/dpkg-status /var/lib/dpkg/status
printf '[global]\\nno-index = true\\nfind-links = {WHEELS}\\n' >/etc/pip.conf
echo {ENDPOINT_VARIABLE}=$metadata >/etc/rmctl/agent.env
(umask 077; cat >/var/lib/user-data; chmod +x /var/lib/user-data)
cat >/etc/systemd/system/cloud-final.service <<END
[Service]
ExecStart=/var/lib/user-data
RemainAfterExit=yes
StandardOutput=append:/var/log/console
[Install]
WantedBy=multi-user.target
END
printf '[Unit]\\nWants=power.service\\n' >/etc/systemd/system/poweroff.target
printf '[Unit]\\nSuccessAction=exit-force\\n[Service]\\nExecStart=true\\n' >/etc/systemd/system/power.service
systemctl enable -q cloud-final
"""


@dataclass
class Host:
    name: str
    """Its name in the site."""
    number: int
    user_data: str
    disk: Path
    metadata: MetadataServer | None = None
    init: psutil.Process | None = None
    """Its systemd, from its first boot until the power is cut."""
    is_deleted: bool = False

    @property
    def has_powered_itself_off(self) -> bool:
        init = self.init
        return init is not None and not init.is_running()

    def read(self, path: str) -> str:
        """Return a file's text, even after the host is deleted. It is empty if the file does not exist."""
        file = self.disk / path.lstrip("/")
        return file.read_text() if file.exists() else ""

    @property
    def console(self) -> str:
        return self.read("/var/log/console")


def node_of(host: Host) -> str:
    return re.findall(r"--node (\S+)", host.user_data)[0]


class Hosts:
    """Like a cloud's API, each method returns before its work is done."""

    def __init__(self, site: Site, worker: ThreadPoolExecutor, cleanup: ExitStack) -> None:
        self.site = site
        self.launched: list[Host] = []
        self._worker, self._cleanup = worker, cleanup
        self._work: list[Future[None]] = []

    @property
    def live(self) -> list[Host]:
        for done in filter(Future.done, self._work):
            done.result()
        return [host for host in self.launched if not host.is_deleted]

    def launch(self, user_data: str) -> Host:
        number = FIRST_NUMBER + len(self.launched)
        host = Host(f"i{number}", number, user_data, self.site.disk(f"i{number}"))
        self.launched.append(host)
        self._submit(lambda: self._boot(host))
        return host

    def reboot(self, host: Host) -> None:
        self._submit(lambda: self._power_off(host))
        self._submit(lambda: self.site.boot(host.name))

    def shut_down(self, host: Host) -> None:
        self._submit(lambda: self.site[host.name].run("root", "systemctl stop 'rmctl-*'", timeout=TIMEOUT_SECONDS))
        self.cut_power(host)

    def cut_power(self, host: Host) -> None:
        self._submit(lambda: self._power_off(host))
        self._submit(lambda: setattr(host, "is_deleted", True))

    def _submit(self, work: Callable[[], object]) -> None:
        self._work.append(self._worker.submit(work))

    def _boot(self, host: Host) -> None:
        self.site.add(host.name, host.number)
        with self.site.inside(host.name):
            host.metadata = self._cleanup.enter_context(metadata_service())
        machine = self.site[host.name]
        machine.ok("root", f"metadata={host.metadata.url}; {IMAGE}", host.user_data, TIMEOUT_SECONDS)
        host.init = psutil.Process(machine.pid)
        machine.run("root", "systemctl start cloud-final")  # which the user data may cut short, with `poweroff`

    def _power_off(self, host: Host) -> None:
        host.init = None
        with suppress(psutil.NoSuchProcess):
            self.site.power_off(host.name)


@contextmanager
def booting_hosts(site: Site) -> Iterator[Hosts]:
    shutil.copy("/var/lib/dpkg/status", site.shared / "dpkg-status")
    # A machine loses power when the thread that has booted it ends, so a request's thread cannot boot it.
    with ExitStack() as cleanup, ThreadPoolExecutor(1) as worker:
        hosts = Hosts(site, worker, cleanup)
        try:
            yield hosts
        finally:
            for host in hosts.launched:
                print(f"console of {host.name}:\n{host.console}")
                hosts.cut_power(host)


class BootingEc2(Ec2):
    """The mock EC2, with a host for each instance. A termination shuts the host down in an orderly way."""

    def __init__(self, hosts: Hosts) -> None:
        super().__init__(Threads())
        self.drops = True
        self._hosts = hosts
        self._by_id: dict[str, Host] = {}

    def lose_next_launch_response(self) -> None:
        self.world.faults["launch"].append(Fault(happens="now"))

    def create(self, launch: LaunchCall) -> str:
        machine = super().create(launch)
        self._by_id[machine] = self._hosts.launch(
            base64.b64decode(json.loads(launch[1].user_data)["UserData"]).decode()
        )
        return machine

    def console_of(self, machine: str) -> str:
        return self._by_id[machine].console

    def destroy(self, machine: str) -> None:
        if not self.world.instances[machine].ended:
            self._hosts.shut_down(self._by_id[machine])
        super().destroy(machine)
