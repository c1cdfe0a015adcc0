"""`rmctl node address`: sets this machine up to hold a floating address, so that its agent needs no privilege."""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from socket import AF_INET
from typing import Annotated

import typer

from rmctl.cli import vrrp
from rmctl.cli.errors import BadEnvironment, UsageError
from rmctl.cli.output.terminal import out, print_info, warn
from rmctl.resources.distributions import advise_installing, list_ids
from rmctl.resources.records.floating import (
    CONFIG_DIRECTORY,
    RANK_DIRECTORY,
    TRACKED_DIRECTORY,
    VirtualRouter,
    check_ip,
    config_file,
    default_router_id,
    parse_router,
    pid_file,
    unit_name,
)
from rmctl.resources.records.program_versions import parse_version, version_problem

AGENT_USER = "rmctl-agent"
SELINUX_MODE = Path("/sys/fs/selinux/enforce")
# The first tracker adds the rank to the priority. The second one takes the node out while the rank is 0.
KEEPALIVED = """\
global_defs {{
    vrrp_version 3
    vrrp_higher_prio_send_advert true
    vrrp_garp_master_refresh 1
}}
track_file rank {{
    file {rank_file}
}}
track_file listed {{
    file {rank_file}
}}
vrrp_instance address {{
    interface {interface}
    virtual_router_id {router_id}
    priority 1
    advert_int 0.2
    virtual_ipaddress {{
        {ip}/32
    }}
    track_file {{
        rank weight 1
        listed weight 0 reverse
    }}
}}
"""
UNIT = """\
[Unit]
Description=rmctl floating address %i
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
ExecStart={command}
Restart=always

[Install]
WantedBy=multi-user.target
"""


def address(
    ip: Annotated[str, typer.Argument(metavar="IP", help="the floating address, such as 192.0.2.10")],
    interface: Annotated[
        str, typer.Option(metavar="NAME", help="interface to add it to; default: the one in its network")
    ] = "",
    user: Annotated[
        str, typer.Option(metavar="NAME", help=f"user that runs the agent; default: {AGENT_USER}, or else root")
    ] = "",
    router_id: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=255,
            metavar="N",
            help="VRRP router ID, the same on every node; default: the current one, or the last octet",
        ),
    ] = None,
    remove: Annotated[bool, typer.Option("--remove", help="undo the setup")] = False,
) -> int:
    """Set this machine up to hold a floating address. Run it as root on each node that may hold it.

    It installs a keepalived unit, allows programs to bind the address while another node has it, and creates the rank
    file through which the agent asks for it. It does not contact the server. It first listens to the network for three
    seconds, and exits 2 if the router ID is in use for another address.
    """
    try:
        check_ip(ip)
    except ValueError as error:
        raise UsageError(f"IP: {error}") from None
    if os.geteuid() != 0:
        raise BadEnvironment("this command changes the machine's network settings: run it as root")
    config = config_file(ip)
    tmpfiles = Path(f"/etc/tmpfiles.d/rmctl-address-{ip}.conf")
    if remove:
        _systemctl("disable", "--now", unit_name(ip))
        for path in (RANK_DIRECTORY / ip, TRACKED_DIRECTORY / ip, config, tmpfiles):
            path.unlink(missing_ok=True)
        out(f"{ip} removed from this machine")
        return 0
    interface, owner = _find_interface(ip, interface), _find_user(user)
    keepalived = _find_keepalived()
    router_id = _choose_router_id(ip, interface, router_id)
    rank_file = _ensure_rank_file(ip, owner)
    text = KEEPALIVED.format(ip=ip, interface=interface, rank_file=rank_file, router_id=router_id)
    is_changed = not config.exists() or config.read_text() != text
    _write(candidate := config.with_suffix(".new"), text)
    _run(keepalived, "--config-test", "--use-file", str(candidate))
    candidate.replace(config)
    pid_files = f"--pid {pid_file('%i')} --vrrp_pid {pid_file('%i.vrrp')}"
    command = f"{keepalived} --dont-fork --log-console --vrrp --use-file {config_file('%i')} {pid_files}"
    _write(Path("/etc/systemd/system") / unit_name(""), UNIT.format(command=command))
    _write(tmpfiles, _tmpfiles_rules(rank_file, owner))
    _write(Path("/etc/sysctl.d/60-rmctl-address.conf"), "net.ipv4.ip_nonlocal_bind = 1\n")
    Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text("1")
    out(f"{ip} is set up on {interface} for the agent of user {owner.pw_name}")
    if _systemctl("daemon-reload"):
        _run("systemctl", "enable", unit_name(ip))
        _run("systemctl", "restart" if is_changed else "start", unit_name(ip))
    else:
        print_info(f"This machine does not run systemd. Keep this running as root: {command.replace('%i', ip)}")
    return 0


def _find_program(name: str) -> str | None:
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin")


def _find_keepalived() -> str:
    if (path := _find_program("keepalived")) is None:
        raise BadEnvironment(f"keepalived is not installed; {advise_installing('keepalived', list_ids())}")
    if problem := version_problem("keepalived", parse_version(_run(path, "-v"))):
        raise BadEnvironment(problem)
    return path


def _ensure_rank_file(ip: str, owner: pwd.struct_passwd) -> Path:
    """Return the file for keepalived to track. Agents of every version reach it through RANK_DIRECTORY.

    An earlier setup has the file itself there. Moving it restarts keepalived, so that is done only for SELinux.
    """
    link, rank_file = RANK_DIRECTORY / ip, TRACKED_DIRECTORY / ip
    has_selinux = SELINUX_MODE.exists()
    if link.is_file() and not link.is_symlink() and not has_selinux:
        rank_file = link
    if not rank_file.exists():
        _write(rank_file, link.read_text() if link.exists() else "0  \n")
    os.chown(rank_file, owner.pw_uid, owner.pw_gid)
    if has_selinux and (restorecon := _find_program("restorecon")):
        _run(restorecon, "-R", str(TRACKED_DIRECTORY))  # a new file inherits the label of /run
    if rank_file != link:
        RANK_DIRECTORY.mkdir(0o755, exist_ok=True)
        (candidate := link.with_name(f"{ip}.new")).unlink(missing_ok=True)
        candidate.symlink_to(rank_file)
        candidate.replace(link)
    return rank_file


def _tmpfiles_rules(rank_file: Path, owner: pwd.struct_passwd) -> str:
    """Return the rules with which systemd recreates the rank file and its link at boot."""
    rules = f"d {rank_file.parent} 0755 root root\nf {rank_file} 0644 {owner.pw_uid} {owner.pw_gid} - 0\n"
    if rank_file.parent != RANK_DIRECTORY:
        rules += f"d {RANK_DIRECTORY} 0755 root root\nL {RANK_DIRECTORY / rank_file.name} - - - - {rank_file}\n"
    return rules


def _find_interface(ip: str, wanted: str) -> str:
    import psutil

    own = [
        (name, IPv4Interface(f"{each.address}/{each.netmask}"))
        for name, addresses in psutil.net_if_addrs().items()
        for each in addresses
        if each.family == AF_INET
        and each.netmask not in (None, "255.255.255.255")
        and re.fullmatch(r"[-\w.]+", name)
        and name != "lo"
    ]
    if any(str(each.ip) == ip for _, each in own):
        raise UsageError(f'IP: "{ip}" is this machine\'s own address; choose one that no machine uses')
    for name, each in own:
        if wanted in ("", name) and IPv4Address(ip) in each.network:
            if IPv4Address(ip) in (each.network.network_address, each.network.broadcast_address):
                raise UsageError(f'IP: "{ip}" is the network or broadcast address of {each.network}')
            return name
    networks = ", ".join(f"{each.network} on {name}" for name, each in own) or "none"
    raise UsageError(f'IP: "{ip}" is outside the network of {wanted or "this machine"}; its networks are {networks}')


def _choose_router_id(ip: str, interface: str, wanted: int | None) -> int:
    """Return the address's router ID. Raises UsageError if taking it would disturb another router."""
    routers = {path.stem: parse_router(path.read_text(errors="replace")) for path in CONFIG_DIRECTORY.glob("*.conf")}
    current = routers.pop(ip, None)
    router_id = wanted or (current.router_id if current else default_router_id(ip))
    try:
        heard = vrrp.listen(interface)
    except OSError as error:
        raise BadEnvironment(f"cannot listen for VRRP advertisements on {interface}: {error.strerror}") from None
    claims = [
        vrrp.Advertisement(router.router_id, (other,), "this machine")
        for other, router in sorted(routers.items())
        if router is not None and router.interface == interface
    ]
    problem = _find_clash(ip, router_id, [*claims, *heard], is_explicit=wanted is not None)
    if problem is None:
        return router_id
    if current != VirtualRouter(interface, router_id):
        raise UsageError(problem)
    warn(problem)  # a refusal would not end a clash that already exists
    return router_id


def _find_clash(ip: str, router_id: int, claims: Sequence[vrrp.Advertisement], *, is_explicit: bool) -> str | None:
    """An explicit ID may differ from that of the address's other nodes, because they are changed one by one."""
    others = [claim for claim in claims if claim.addresses != (ip,)]
    taken = {claim.router_id for claim in others}
    peer = next((claim for claim in claims if claim.addresses == (ip,) and claim.router_id not in taken), None)
    if peer is not None and peer.router_id != router_id and (router_id in taken or not is_explicit):
        problem = f"{peer.sender} advertises {ip} with VRRP router ID {peer.router_id}, not {router_id}"
        return f"{problem}, so both machines would hold it; pass --router-id {peer.router_id}"
    rival = next((claim for claim in others if claim.router_id == router_id), None)
    if rival is None:
        return None
    unused = next((each for each in (*range(router_id, 256), *range(1, router_id)) if each not in taken), "N")
    addresses = ", ".join(rival.addresses) or "another address"
    return (
        f"VRRP router ID {router_id} is in use for {addresses} by {rival.sender}, and sharing it can take either "
        f"address down; pass an unused ID, such as --router-id {unused}, on every node that may hold {ip}"
    )


def _find_user(name: str) -> pwd.struct_passwd:
    try:
        return pwd.getpwnam(name or AGENT_USER)
    except KeyError:
        if name:
            raise UsageError(f'--user: "{name}" does not exist') from None
        return pwd.getpwuid(0)


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(0o755, parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o644)


def _systemctl(*arguments: str) -> bool:
    """Return False if the machine does not run systemd."""
    if has_systemd := Path("/run/systemd/system").is_dir():
        _run("systemctl", *arguments)
    return has_systemd


def _run(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise BadEnvironment(f"`{' '.join(command)}` failed: {' '.join((result.stderr or result.stdout).split())}")
    return result.stdout + result.stderr
