"""The rules for container options, which the server and the agent both enforce.

Each `check_…` function returns the canonical spelling of a valid value, and raises ValueError otherwise.
"""

from __future__ import annotations

import ipaddress
import json
import posixpath
import re

from rmctl.resources.quoting import quoted
from rmctl.resources.records.images import JOB_DIRECTORY, SOCKET_DIRECTORY

ALL = "ALL"
DEFAULT_CAPABILITIES = frozenset(
    "CHOWN DAC_OVERRIDE FOWNER FSETID KILL NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT".split()
)
"""The Linux capabilities that both Docker and Podman grant to every container."""
CAPABILITIES = DEFAULT_CAPABILITIES | frozenset(
    """AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE DAC_READ_SEARCH IPC_LOCK IPC_OWNER
    LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN NET_BROADCAST NET_RAW PERFMON SYS_ADMIN SYS_BOOT
    SYS_MODULE SYS_NICE SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG SYSLOG
    WAKE_ALARM""".split()
)
SIGNALS = {
    **dict(
        zip(
            """HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN
            TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS""".split(),
            range(1, 32),
            strict=True,
        )
    ),
    "RTMIN": 34,
    **{f"RTMIN+{offset}": 34 + offset for offset in range(1, 16)},
}
"""Linux signal numbers by name. They are listed here because a client may run on another operating system."""
ULIMITS = ("core", "memlock", "nofile", "nproc", "stack")
"""The limits that a container may set. Others, such as `rtprio` and `nice`, would let it starve the node."""
UNLIMITED = -1
MAX_OPEN_FILES = 1_048_576
"""The kernel's default for `fs.nr_open`."""
MIN_CPU_LIMIT, MAX_CPU_LIMIT = 0.01, 8192
"""The kernel enforces no quota below 1 ms per period of 100 ms."""
MAX_PIDS = 4_194_304
"""The kernel's limit for `kernel.pid_max`."""
HOST_GATEWAY = "host-gateway"
MAX_HOST_NAME = 253
HOST_NAME = re.compile(r"\w([-\w]*\w)?(\.\w([-\w]*\w)?)*", re.ASCII)
SYSCTL = re.compile(r"net(\.[-\w]+){2,}", re.ASCII)
TMPFS_OPTION = re.compile(
    r"r[ow]|(no)?exec|nosuid|nodev|size=[0-9]{1,15}[kmgKMG%]?|mode=[0-7]{3,5}|[ug]id=[0-9]{1,10}", re.ASCII
)


def check_capability(name: str) -> str:
    canonical = name.upper().removeprefix("CAP_")
    if canonical != ALL and canonical not in CAPABILITIES:
        raise ValueError(f"expected a Linux capability such as NET_ADMIN, or ALL; got {_quoted(name)}")
    return canonical


def check_signal(name: str) -> str:
    canonical = name.upper().removeprefix("SIG")
    canonical = next((known for known, number in SIGNALS.items() if str(number) == name), canonical)
    if canonical not in SIGNALS:
        raise ValueError(f"expected a signal such as INT, QUIT or RTMIN+3, got {_quoted(name)}")
    return canonical


def check_host_name(name: str) -> str:
    if len(name) > MAX_HOST_NAME or not HOST_NAME.fullmatch(name):
        raise ValueError(f'expected a host name made of letters, digits, "-", "_" and ".", got {_quoted(name)}')
    return name


def check_ip_address(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text.replace("%", " ")))  # an IPv6 zone may contain any character
    except ValueError:
        raise ValueError(f"expected an IP address, got {_quoted(text)}") from None


def check_host_address(text: str) -> str:
    try:
        return text if text == HOST_GATEWAY else check_ip_address(text)
    except ValueError:
        raise ValueError(f"expected an IP address or {HOST_GATEWAY}, got {_quoted(text)}") from None


def check_sysctl(name: str, value: str) -> None:
    if not SYSCTL.fullmatch(name):
        raise ValueError(f"{_quoted(name)} is not allowed: expected a network setting such as net.core.somaxconn")
    if not value or not value.replace("\t", " ").isprintable():
        raise ValueError(f"{_quoted(name)}: expected a value on one line, got {_quoted(value)}")


def check_ulimit(name: str, soft: int, hard: int) -> None:
    if name not in ULIMITS:
        raise ValueError(f"{_quoted(name)} is not allowed: expected one of {', '.join(ULIMITS)}")
    if name == "nofile" and not 0 <= hard <= MAX_OPEN_FILES:
        raise ValueError(f"nofile must be from 0 to {MAX_OPEN_FILES}, got {hard}")
    if hard != UNLIMITED and not 0 <= soft <= hard:
        raise ValueError(f"{name}: the soft limit {soft} exceeds the hard limit {hard}")


def check_cpu_limit(vcpus: float) -> float:
    if not MIN_CPU_LIMIT <= vcpus <= MAX_CPU_LIMIT:
        raise ValueError(f"expected {MIN_CPU_LIMIT} to {MAX_CPU_LIMIT} vCPUs, got {vcpus:g}")
    return vcpus


def check_group(group: str) -> str:
    """Podman's `keep-groups` would pass on the groups of the engine's own user."""
    if group == "keep-groups" or not re.fullmatch(r"\w[-.\w]{0,31}", group, re.ASCII):
        raise ValueError(f"expected a group's name or ID, got {quoted(group)}")
    return group


def check_pids_limit(count: int) -> int:
    if count != UNLIMITED and not 1 <= count <= MAX_PIDS:
        raise ValueError(f"expected 1 to {MAX_PIDS} processes, or {UNLIMITED} for no limit, got {count}")
    return count


def check_tmpfs(path: str, options: str) -> None:
    """Engines pass the options to `mount`, where `dev` or `rbind` would expose the node, so only known ones pass."""
    if not path.startswith("/") or ".." in path.split("/") or ":" in path or not path.isprintable():
        raise ValueError(f'{_quoted(path)} must be an absolute path without ".." or ":"')
    if mount_point(path) in ("/", JOB_DIRECTORY, SOCKET_DIRECTORY):
        raise ValueError(f"{_quoted(path)} is reserved; mount the tmpfs at a different path")
    for option in options.split(",") if options else ():
        if not TMPFS_OPTION.fullmatch(option):
            raise ValueError(
                f"{_quoted(path)}: the option {_quoted(option)} is not allowed: "
                "expected size=64m, mode=1777, uid=N, gid=N, ro, rw, exec, noexec, nosuid or nodev"
            )


def mount_point(path: str) -> str:
    """Normalize an absolute path as the engine does."""
    return posixpath.normpath("/" + path.lstrip("/"))


def _quoted(text: str) -> str:
    return json.dumps(text[:MAX_HOST_NAME], ensure_ascii=False)
