"""Configures, starts and upgrades the server's and the agent's units."""

from __future__ import annotations

import os
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path

from rmctl.cli.setup.host.configuration import replace_files
from rmctl.cli.setup.host.system import (
    POLL_SECONDS,
    UNIT_DIRECTORY,
    Role,
    StepFailed,
    ensure_file,
    ensure_link,
    env_file,
    install_packages,
    read,
    run,
    run_step,
    unit_properties,
)
from rmctl.resources.installation import ADD_AGENT_USER, ADD_SERVER_USER, PREFIX, PROGRAM, UNITS

START_TIMEOUT_SECONDS = 180
EDGE_SYSCTL = Path("/etc/sysctl.d/60-rmctl-edge.conf")
FIRST_UNPRIVILEGED_PORT = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")


def configure(release: str, role: Role, files: dict[str, str]) -> None:
    """Add a role's user, drop-ins and files. The environment file gives the host that role."""
    run_step(ADD_SERVER_USER if role == "server" else ADD_AGENT_USER)
    shipped = Path(release, UNITS)
    for drop_in in shipped.glob("*.d/*") if role == "agent" else ():
        if not (path := UNIT_DIRECTORY / drop_in.relative_to(shipped)).exists():
            ensure_file(path, read(drop_in))
    replace_files(files)


def install_proxies(packages: list[str]) -> None:
    """Debian starts a proxy's own service on installation, which would take port 80."""
    units = [name for name in ("haproxy", "nginx") if not shutil.which(name)]
    for unit in units:
        run("systemctl", "mask", "--runtime", unit)
    try:
        install_packages(packages)
    finally:
        for unit in units:
            run("systemctl", "unmask", "--runtime", unit)
            run("systemctl", "disable", "--now", unit, check=bool(shutil.which(unit)))


def allow_ports_from(port: int) -> None:
    ensure_file(EDGE_SYSCTL, f"net.ipv4.ip_unprivileged_port_start={port}\n")
    FIRST_UNPRIVILEGED_PORT.write_text(str(port))


def start(release: str, role: Role) -> None:
    _switch(release, role)
    run("systemctl", "enable", f"rmctl-{role}")
    if failure := _restart(role, START_TIMEOUT_SECONDS):
        raise StepFailed(failure)


def join(release: str, token: str) -> None:
    """Start an agent whose node does not exist yet. The token is on the disk only until then."""
    path = env_file("agent")
    settings = read(path)
    ensure_file(path, f"{settings}\nRM_JOIN_TOKEN={token}\n", 0o600)
    try:
        start(release, "agent")
    finally:
        ensure_file(path, settings, 0o600)


def upgrade(release: str, role: Role, previous: str, timeout_seconds: float, files: dict[str, str]) -> None:
    """Restart a unit with the release and the files, and return to the previous ones if it is not ready in time.

    Both happen in one call, so that a lost connection cannot leave the jobs without an agent.
    """
    previous_files = replace_files(files)
    _switch(release, role)
    failure = _restart(role, timeout_seconds)
    if failure is None:
        return
    replace_files(previous_files)
    _switch(previous, role)
    _kill(role)
    if second_failure := _restart(role, START_TIMEOUT_SECONDS):
        if role == "server":  # the database may have been migrated, and is never rolled back
            _switch(release, role)
            run("systemctl", "restart", "--no-block", "rmctl-server")
        raise StepFailed(f"{failure}. Returning to {previous} failed too: {second_failure}")
    if role == "agent" and unit_properties("server")["MainPID"] != "0":
        _link(release)  # the server shares the link, and needs the new release for its database
        raise StepFailed(f"{failure}. It is running {previous} again, until its next restart")
    settings = ", with its previous settings" if files else ""
    raise StepFailed(f"{failure}. It is running {previous} again{settings}")


def _switch(release: str, role: Role) -> None:
    for unit in filter(Path.is_file, Path(release, UNITS).glob("rmctl-*")):
        owner = "server" if unit.stem == "rmctl-server" else "agent"
        if owner == role or (UNIT_DIRECTORY / unit.name).exists():
            ensure_file(UNIT_DIRECTORY / unit.name, read(unit))
    _link(release)
    run("systemctl", "daemon-reload")


def _link(release: str) -> None:
    program = Path(PROGRAM)
    ensure_link(program, Path(release, "bin/rmctl"))
    if Path(PREFIX).is_symlink() or not Path(PREFIX).exists():
        ensure_link(Path(PREFIX), Path(release).resolve())
    # Up to 0.4.0, `slurm-links` pointed into one installation.
    for link in filter(Path.is_symlink, program.parent.glob("s*")):
        if link.readlink().match("bin/rmctl"):
            ensure_link(link, program)


def _kill(role: Role) -> None:
    """A hung process would use up the unit's stop timeout, and with it the time that its jobs have."""
    if pid := int(unit_properties(role)["MainPID"]):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _restart(role: Role, timeout_seconds: float) -> str | None:
    """Restart a unit, and return why it has not become ready, or None.

    A node stays Ready for a while after its agent has stopped, so only the new process's own log is evidence.
    """
    deadline = time.monotonic() + timeout_seconds
    earlier, invocation = unit_properties(role)["InvocationID"], ""
    run("systemctl", "reset-failed", f"rmctl-{role}", check=False)
    run("systemctl", "restart", "--no-block", f"rmctl-{role}")
    while True:
        time.sleep(POLL_SECONDS)
        unit = unit_properties(role)
        if not invocation and unit["InvocationID"] != earlier:
            invocation = unit["InvocationID"]
        log = _read_log(invocation) if invocation else []
        last_line = log[-1].removeprefix("rmctl: error: ") if log else f"see `journalctl -u rmctl-{role}`"
        if invocation and (unit["InvocationID"] != invocation or unit["SubState"] in ("auto-restart", "failed")):
            return f"it exited: {last_line}"
        if any(line.startswith(f"rmctl {role} ready") for line in log):
            return None
        if time.monotonic() >= deadline:
            return f"it was not ready within {timeout_seconds:.0f}s: {last_line}"


def _read_log(invocation: str) -> list[str]:
    return run(
        "journalctl", "--quiet", "--output=cat", f"_SYSTEMD_INVOCATION_ID={invocation}", check=False
    ).splitlines()
