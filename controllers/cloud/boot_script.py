"""Builds the user data: a shell script that sets up an instance and starts the agent on first boot.

Only the variables at the top depend on the tier. The steps below them are constant, so no value is ever parsed as
shell code. `resources/kinds/boot_rules.py` reserves space for the steps within the provider's size limit.
That space cannot grow without rejecting valid tiers, so the steps are compressed if a tier needs all of the rest.
"""

from __future__ import annotations

import base64
import gzip
import re
import shlex
from collections.abc import Sequence

from rmctl.controllers.cloud.provider_requests import JOIN_TOKEN
from rmctl.resources import distributions, installation
from rmctl.resources.installation import LOCK, PREFIX, PROGRAM, RELEASE_SERVICE, UNITS, escape, join_flags
from rmctl.resources.kinds.boot_rules import MAX_USER_DATA_BYTES
from rmctl.resources.kinds.pool import Machine

JOIN_TOKEN_BYTES = 129

# cloud-init copies a script's output to the console. `set -x` would put the join token there.
PRELUDE = r"""
env_file=/etc/rmctl/agent.env
step=starting
begin() { step=$1; echo "rmctl: $step"; }
fail() { step="$step: $1"; exit 1; }
finish() {
    status=$?
    [ "$status" = 0 ] || echo "rmctl: boot failed while $step" >&2
    rm -rf "$scratch"
    exit "$status"
}
umask 022
scratch=$(mktemp -d)
trap finish EXIT
mkdir -p /etc/rmctl
(umask 077; touch "$env_file")
# Some clouds run the user data at every boot. The agent has used up the join token, and must keep its settings.
case $(cat "$env_file") in *"$settings"*"# END launch settings"*)
    systemctl enable --now rmctl-agent
    echo "rmctl: this instance is already set up"
    exit 0
esac
# An image that was made from a launched instance still has that instance's settings.
sed -i -e '/^# BEGIN launch settings/,/^# END launch settings/d' "$env_file"
# The last line may lack its newline, and `setup` may append to the file.
echo >>"$env_file"
"""

PREPARE = rf"""
{installation.DEFINE_RETRY}
{distributions.DEFINE_PACKAGES}
pip_install() {{ {PREFIX}/bin/pip {installation.PIP_INSTALL} --no-deps "$@"; }}
find_python() {{
    for python in {distributions.PYTHONS}; do
        $python -c '{installation.CHECK_FINAL_PYTHON}' 2>/dev/null && return
    done
    return 1
}}

begin "checking the image"
[ -n "$manager" ] || fail "machine.install does not know this distribution's packages"

begin "installing system packages"
# The others have curl, and installing it would conflict with their curl-minimal.
[ "$manager" != apt ] || retry install_packages curl $python_packages
if ! find_python; then
begin "installing Python"
if [ "$manager" = apt ]; then
{distributions.INSTALL_MANAGED_PYTHON}
else
{distributions.INSTALL_PYTHON}
fi
find_python || fail "rmctl requires Python {installation.PYTHON_VERSIONS}"
fi
$python -c 'import ensurepip' 2>/dev/null || retry install_packages $python-venv
"""

FROM_URL = r"""
begin "downloading machine.install.url"
retry curl -fsSL --globoff --connect-timeout 10 --max-time 120 -o "$scratch/download" --url "$wheel_url"

begin "verifying the wheel"
digest=$(sha256sum <"$scratch/download" | cut -d ' ' -f 1)
[ "$digest" = "$wheel_sha256" ] || fail "its SHA-256 is $digest, but machine.install.sha256 is $wheel_sha256"
"""

# Makes one gRPC call with an empty request, and prints the response. curl cannot do this everywhere: 8.12.1, which
# RHEL 10.1 and Ubuntu 25.04 ship, drops the header `te: trailers`.
GRPC_CALL = rf"""
import re, socket, ssl, struct, sys
sys.tracebacklimit = 0
server, method, ca, *login = sys.argv[1:]
host, port = server.rsplit(":", 1)
tls = ssl.create_default_context(cadata=open(ca, "rb").read()) if ca else ssl._create_unverified_context()
tls.set_alpn_protocols(["h2"])
link = tls.wrap_socket(socket.create_connection((host.strip("[]"), port), 10), server_hostname="server.rmctl")
link.settimeout(120)
def send(kind, flags, stream, data):
    link.sendall(struct.pack(">IBI", len(data) << 8 | kind, flags, stream) + data)
link.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
# SETTINGS and WINDOW_UPDATE allow a response of 1 GiB.
send(4, 0, 0, b"\0\4@\0\0\0")
send(8, 0, 0, b"@\0\0\0")
# HEADERS. Each name and value is an HPACK literal of less than 127 bytes, and a zero byte starts each pair.
text = ":method POST :scheme https :authority server.rmctl :path /{RELEASE_SERVICE}/" + method
words = (text + " te trailers content-type application/grpc").split() + login
send(1, 4, 1, "".join("\0%c%s%c%s" % (len(k), k, len(v), v) for k, v in zip(words[::2], words[1::2])).encode())
send(0, 1, 1, bytes(5))
read, body = link.makefile("rb").read, b""
while True:
    head, flags, stream = struct.unpack(">IBI", read(9))
    kind, data = head & 255, read(head >> 8)
    if kind == 0:
        body += data
    # Acknowledge SETTINGS and PING.
    if kind in (4, 6) and not flags:
        send(kind, 1, 0, data if kind == 6 else b"")
    # Stop at the trailers, or at RST_STREAM.
    if kind == 1 and flags & 1 or kind == 3:
        break
if body[1:5] != struct.pack(">I", len(body[5:])):
    sys.exit(b" ".join(re.findall(b"grpc-message.([ -~]*)", data, re.S)).decode())
sys.stdout.buffer.write(body[5:])
"""

# The script names no wheel, so it stays valid across an upgrade of the server. Like the agent, it trusts only the CA
# whose digest ends the join token. See `api/agents/release_downloads.py`.
FROM_SERVER = rf"""
setting() {{ printf %s "$settings" | sed -n "s/^$1=//p"; }}
call() {{
    for server in $(setting RM_AGENTS | sed 's|tls://||g; s|[,\\]| |g'); do
        $python -Ic '{GRPC_CALL}' "$server" "$@" >"$scratch/download" && return
    done
    return 1
}}
token=$(setting RM_JOIN_TOKEN)

begin "verifying the server"
retry call Authority ""
[ "$(sha256sum <"$scratch/download")" = "${{token#*.}}  -" ] || fail "its CA does not match the join token"
mv "$scratch/download" "$scratch/ca"

begin "downloading the server's wheel"
retry call Wheel "$scratch/ca" rmctl-node "$node" rmctl-join-token "${{token%.*}}"
"""

INSTALL = rf"""
# pip requires a wheel's proper file name, which the URL may not have.
release=$($python -m zipfile -l "$scratch/download" 2>/dev/null |
    sed -n 's|^\(rmctl_fleet-[^/]*\)\.data/data/share/rmctl/requirements\.lock .*|\1|p')
[ -n "$release" ] || fail "it is not an rmctl-fleet wheel with a lock file"
wheel=$scratch/$release-py3-none-any.whl
mv "$scratch/download" "$wheel"

begin "installing rmctl"
$python -m venv {PREFIX}
pip_install --no-index --force-reinstall "$wheel"
retry pip_install {installation.FROM_LOCK} {PREFIX}/{LOCK}
{distributions.RELABEL} {PREFIX}
ln -sf {PREFIX}/bin/rmctl {PROGRAM}

begin "adding the agent's user and units"
{installation.ADD_AGENT_USER}
for unit in {PREFIX}/{UNITS}/rmctl-*; do
    case $unit in */rmctl-server.*) ;; *) cp -r "$unit" /etc/systemd/system/ ;; esac
done
systemctl daemon-reload
"""

ENGINE = rf"""
begin "installing the container engine"
{distributions.INSTALL_ENGINE}
{distributions.START_ENGINE}
{distributions.GRANT_ENGINE}
"""

SETUP = r"""
begin "running machine.setup"
# Not in $scratch: /tmp may be mounted noexec.
(umask 077; printf '%s\n' "$setup" >/etc/rmctl/setup)
chmod 700 /etc/rmctl/setup
HOME=${HOME:-/root} /etc/rmctl/setup </dev/null || fail "it exited with status $?"
# Docker looks for the NVIDIA toolkit only when it starts. A needless restart would stop containers from `setup`.
[ -z "$(find /usr/bin/nvidia-container-*hook -cnewer /run/docker.pid 2>/dev/null)" ] || systemctl restart docker
"""

# systemd uses only the last assignment of a variable, so the final line repeats the flags of all earlier ones.
START = r"""
begin "starting the agent"
chmod 600 "$env_file"
printf '\n# BEGIN launch settings%s' "$settings" >>"$env_file"
flags=$(sed -E -e '/^\s*[#;]/d' -e ':join' -e '/(^|[^\\])(\\\\)*\\$/{N;s/\\\n//;b join' -e '}' "$env_file" |
    sed -nE 's/^\s*RMCTL_AGENT_FLAGS\s*=\s*//p' | sed -E "s/^([\"'])(.*)\1\s*\$/\2/" | tr '\r\n' '  ')
# The candidates, best first: RMCTL_ADDRESS, private addresses outside container bridges and tunnels, and any address.
set -- $(
    sed -nE 's/^\s*RMCTL_ADDRESS\s*=//p' "$env_file" | tail -n 1 | tr -d "\"'\r"
    ip -o -4 addr | grep -Ev ': (lo|docker|br-|podman|cni|virbr|wg|tailscale|tun)' |
        grep -Po 'inet \K(10|192\.168|172\.(1[6-9]|2\d|3[01])|100\.(6[4-9]|[7-9]\d|1[01]\d|12[0-7]))\.[\d.]+' || :
    hostname -I
)
[ $# != 0 ] || fail "the instance has no IP address"
printf '%s=%s--address %s\n# END launch settings\n' RMCTL_AGENT_FLAGS "$flags" "$1" >>"$env_file"
systemctl enable --now rmctl-agent

begin "waiting for the agent to join"
agent_log() { journalctl -q -b _SYSTEMD_UNIT=rmctl-agent.service -o cat "$@"; }
for _ in $(seq 60); do
    if agent_log | grep -q '^rmctl agent ready'; then
        echo "rmctl: the agent has joined"
        exit 0
    fi
    sleep 2
done
agent_log -n 5
fail "it has not joined after 2 minutes, and is still trying"
"""


def boot_script(machine: Machine, server: str, flags: Sequence[str]) -> str:
    """Return the script. `flags` are passed to `rmctl agent`, and override flags from the image or from `setup`."""
    variables = {"settings": _settings(server, flags)}
    steps = [PRELUDE]
    if machine.installs_from_server:
        variables["node"] = flags[flags.index("--node") + 1]
        steps += [PREPARE, FROM_SERVER, INSTALL]
    elif machine.install is not None:
        variables |= {"wheel_url": machine.install.url, "wheel_sha256": machine.install.sha256.lower()}
        steps += [PREPARE, FROM_URL, INSTALL]
    if machine.containers and INSTALL in steps:
        steps.append(ENGINE)
    if machine.setup:
        variables["setup"] = machine.setup if machine.setup.startswith("#!") else f"#!/bin/sh -e\n{machine.setup}"
        steps.append(SETUP)
    assignments = "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
    head = f"#!/bin/sh\nset -eu\n{assignments}"
    body = "".join((*steps, START))
    if len((head + body).encode(errors="replace")) + JOIN_TOKEN_BYTES > MAX_USER_DATA_BYTES:
        body = _compressed(body)
    return head + body


def _compressed(steps: str) -> str:
    code = re.sub(r"(?m)^ *#.*\n", "", steps)
    data = base64.b64encode(gzip.compress(code.encode(), mtime=0)).decode()
    return f'steps=$(echo {data} | base64 -d | gzip -d)\neval "$steps"\n'


def _settings(server: str, flags: Sequence[str]) -> str:
    """Return the agent's environment file entries."""
    return f"\nRM_AGENTS={escape(server)}\nRM_JOIN_TOKEN={JOIN_TOKEN}\nRMCTL_AGENT_FLAGS={join_flags(flags)}\n"
