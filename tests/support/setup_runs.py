"""Runs and interrupts `rmctl setup` on a site's laptop, and observes the machines."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psutil

from tests.support.cli_runs import CliResult
from tests.support.setup_clients import WHEELS
from tests.support.ssh_hosts import PASSWORD, Site

SETUP = f"rmctl setup --wheels {WHEELS}"
WEB = {
    "jobName": "web",
    "count": 3,
    "command": ["python3", "-m", "http.server", "--bind", "${node.address}", "${port}"],
    "readiness": {"http": "/", "periodSeconds": 1},
    "requirements": {"requiredHostPorts": ["8301/tcp"]},
}
SLEEPER = {
    "jobName": "sleeper",
    "command": ["sleep", "infinity"],
    "requirements": {"requiredHostPorts": ["8302/tcp"]},
}


def set_up(site: Site, arguments: str, code: int = 0) -> CliResult:
    result = site["laptop"].run("ops", f"{SETUP} {arguments}", f"{PASSWORD}\n", timeout=600)
    print(result.out, result.err)
    assert result.code == code
    return result


def interrupt(site: Site, hosts: str, after: str) -> str:
    """Kill the client and its SSH connections once it has reported this progress, and return its output."""
    output = ""
    with background(site, f"{SETUP} {hosts} --yes") as client:
        print(PASSWORD, file=client.stdin, flush=True)
        for line in client.stdout:
            output += line
            if after in line.partition("  ")[2] or line.startswith(after):
                return output
    raise AssertionError(output)


@contextmanager
def background(site: Site, script: str, user: str = "ops") -> Iterator[Any]:
    command = site["laptop"].command(user, script)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as nsenter:
        try:
            yield nsenter
        finally:  # nsenter must survive to reap its child, or the machine could not power off
            for process in psutil.Process(nsenter.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    process.kill()


def only_in(verb: str, code: str) -> str:
    return f"import sys\nif sys.argv[1:2] == [{verb!r}]: exec({code!r})\n"


def deploy(site: Site, job: dict[str, Any], client: str = "laptop") -> None:
    apply(site, client, "bundle", job["jobName"], {"jobs": [job]})


def apply(site: Site, client: str, kind: str, name: str, spec: dict[str, Any]) -> None:
    manifest = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    site[client].ok("ops" if client == "laptop" else "root", "rmctl apply -f - --wait", json.dumps(manifest))


def node_field(site: Site, field: str) -> list[str]:
    return site["laptop"].ok("ops", f"rmctl get nodes -o 'jsonpath={{.items[*].status.{field}}}'").split()


def running_release(site: Site, host: str, role: str) -> str:
    command = site[host].ok("root", f"cat /proc/$(systemctl show -P MainPID rmctl-{role})/cmdline")
    return command.partition("/bin/python")[0]


def snapshot(site: Site) -> list[str]:
    files = "find /opt /etc/rmctl /etc/systemd /etc/sysctl.d /usr/local/bin /home/ops/.config -printf '%p %C@\\n'"
    return [*(machine.run("root", files).out for machine in site.machines.values()), *service_processes(site)]


def service_processes(site: Site) -> list[str]:
    return on_hosts(site, "systemctl show -P MainPID rmctl-server rmctl-agent")


def job_processes(site: Site) -> list[str]:
    return on_hosts(site, "pgrep --oldest haproxy; pgrep -f '^sleep infinity|http[.]server'")


def on_hosts(site: Site, script: str) -> list[str]:
    return [machine.ok("root", script) for name, machine in site.machines.items() if name != "laptop"]
