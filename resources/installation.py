"""The paths and shell steps of a system-wide installation, shared by `rmctl setup` and the cloud boot script.

The steps are constants, so no value is ever parsed as shell code. Each script defines `fail`, which `retry` calls.
`rmctl setup` sends this module to hosts that have no rmctl yet, so it imports only the standard library.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from ipaddress import ip_address, ip_network

DISTRIBUTION = "rmctl-fleet"
PROGRAM = "/usr/local/bin/rmctl"
PREFIX = "/opt/rmctl"
RELEASES = "/opt/rmctl-releases"
CONFIGURATION = "/etc/rmctl"
REQUIREMENTS = f"{CONFIGURATION}/requirements.txt"
SETTINGS = f"{CONFIGURATION}/server.toml"
SETTINGS_HEADER = "# Written by rmctl setup, whose --config replaces it. Scheduled backups include it.\n"
SENT_FILES = f"{CONFIGURATION}/files"
BACKED_UP_FILES = ("sso.*", "providers.*", "providers.*/*")
"""The files in SENT_FILES that scheduled backups include, as patterns."""
DEFINITIONS = f"{CONFIGURATION}/definitions"
DEFINITION_DIRECTORIES = ("resource-managers", "workflows")
IN_BACKUP = "setup"
"""The directory in a scheduled backup for the settings and definitions that `rmctl setup` has sent."""
SERVER_DATA = "/var/lib/rmctl"
RELEASE_SERVICE = "rmctl.agent.v1.Release"
LOCK = "share/rmctl/requirements.lock"
UNITS = "share/rmctl/systemd"
CONTAINER_BRIDGE = re.compile(r"docker|br-[0-9a-f]{12}|podman|cni|virbr|lx[cd]br|veth")
PRIVATE_NETWORKS = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)

PIP_INSTALL = "install -q --disable-pip-version-check --no-cache-dir"
FROM_LOCK = "--require-hashes --only-binary :all: -r"

PYTHON_VERSIONS = "3.11 to 3.14"
"""The versions for which the lock file has wheels."""
CHECK_PYTHON = "import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 14))"
CHECK_FINAL_PYTHON = CHECK_PYTHON.removesuffix(")") + ' or sys.version_info[3] < "final")'

DEFINE_RETRY = """\
retry() {
    for delay in 2 4 8 16 32; do
        "$@" && return
        echo "rmctl: retrying in ${delay}s"
        sleep "$delay"
    done
    "$@" || fail "6 attempts failed"
}"""

ADD_SERVER_USER = """\
id rmctl >/dev/null 2>&1 ||
    useradd --system --home-dir /var/lib/rmctl --shell /usr/sbin/nologin rmctl"""

ADD_AGENT_USER = """\
id rmctl-agent >/dev/null 2>&1 ||
    useradd --system --home-dir /var/lib/rmctl-agent-home --shell /usr/sbin/nologin rmctl-agent
install -d -m 700 -o rmctl-agent -g rmctl-agent /var/lib/rmctl-agent-home"""


def join_flags(flags: Iterable[str]) -> str:
    """Return flags as a value for an environment file. They are escaped twice, since systemd unescapes them twice."""
    return " ".join(escape(escape(flag)) for flag in flags)


def escape(text: str) -> str:
    """Escape a value for an environment file. Line breaks cannot be escaped, so all whitespace becomes a space."""
    return re.sub(r"""[\\"' ]""", r"\\\g<0>", re.sub(r"\s", " ", text))


def is_loopback(host: str) -> bool:
    """`host` is a name, or an IP address without brackets."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_private(address: str) -> bool:
    """Raises ValueError unless `address` is an IP address. Loopback is neither private nor public."""
    return any(ip_address(address) in network for network in PRIVATE_NETWORKS)


def is_public(address: str) -> bool:
    """Return False for a host name, whose address is unknown."""
    try:
        parsed = ip_address(address)
    except ValueError:
        return False
    return not (is_private(address) or parsed.is_loopback or parsed.is_link_local)
