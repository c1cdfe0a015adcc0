"""Removes what `setup` has put on a node. The data, the user that owns it and the distribution's packages stay."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from rmctl.cli.setup.host.releases import prune
from rmctl.cli.setup.host.services import EDGE_SYSCTL, FIRST_UNPRIVILEGED_PORT
from rmctl.cli.setup.host.system import UNIT_DIRECTORY, env_file, run
from rmctl.resources.distributions import PODMAN_UNITS
from rmctl.resources.installation import CONFIGURATION, PREFIX, PROGRAM, RELEASES

NODE_UNITS = ("rmctl-agent.service", "rmctl-jobs.service", "rmctl-shims.socket", "rmctl-shims@.service")
DROP_INS = ("user.conf", "with-owners.conf")
IDENTITY_FILES = ("credential", "epoch", "servers.json", "ca.pem")
ADDRESS_SYSCTL = Path("/etc/sysctl.d/60-rmctl-address.conf")


def retire_agent(data: str) -> None:
    """Stop a drained node's agent for good, and then the node services and proxies, which a drain leaves running."""
    run("systemctl", "disable", "--now", "rmctl-agent")
    run(PROGRAM, "agent", "--stop-jobs", "--node=retired", f"--data={data}")


def uninstall(data: str) -> None:
    """Each step can be repeated. None stops a job."""
    run("systemctl", "disable", "--now", "rmctl-agent", check=False)
    run("systemctl", "stop", "rmctl-shims.socket", check=False)
    run("systemctl", "disable", "--now", *PODMAN_UNITS, check=False)
    run("gpasswd", "--delete", "rmctl-agent", "docker", check=False)
    if EDGE_SYSCTL.exists():
        FIRST_UNPRIVILEGED_PORT.write_text("1024")
        EDGE_SYSCTL.unlink()
    _remove_floating_addresses()
    for unit in (*NODE_UNITS, *PODMAN_UNITS):
        drop_ins = UNIT_DIRECTORY / f"{unit}.d"
        _remove(UNIT_DIRECTORY / unit, *(drop_ins / name for name in DROP_INS), drop_ins)
    run("systemctl", "daemon-reload")
    for link in filter(Path.is_symlink, (*Path(PROGRAM).parent.iterdir(), Path(PREFIX))):
        if link.readlink() == Path(PROGRAM) or link.readlink().is_relative_to(RELEASES):
            link.unlink()
    prune([])
    _remove(*(Path(data, name) for name in IDENTITY_FILES), env_file("agent"), Path(CONFIGURATION), Path(RELEASES))


def _remove_floating_addresses() -> None:
    """Undo `rmctl node address` while rmctl is still installed."""
    for rules in Path("/etc/tmpfiles.d").glob("rmctl-address-*.conf"):
        run(PROGRAM, "node", "address", rules.stem.removeprefix("rmctl-address-"), "--remove")
    _remove(UNIT_DIRECTORY / "rmctl-address@.service", ADDRESS_SYSCTL, Path(CONFIGURATION, "addresses"))


def _remove(*paths: Path) -> None:
    """A directory stays if the user has put anything else in it."""
    for path in paths:
        if path.is_dir():
            with suppress(OSError):
                path.rmdir()
        else:
            path.unlink(missing_ok=True)
