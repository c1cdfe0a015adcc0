"""Builds the user data: a shell script that sets up an instance and starts the agent on first boot.

Only the variables at the top depend on the tier. The steps below them are constant, so no value is ever parsed as
shell code. `resources/kinds/boot_rules.py` reserves space for the steps within the provider's size limit.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from rmctl.controllers.cloud.provider_requests import JOIN_TOKEN
from rmctl.resources import installation
from rmctl.resources.installation import LOCK, PREFIX, PROGRAM, RELEASE_SERVICE, UNITS, escape, join_flags
from rmctl.resources.kinds.pool import Machine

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
# An image that was made from a launched instance still has that instance's settings.
sed -i -e '/^# BEGIN launch settings/,/^# END launch settings/d' "$env_file"
# The last line may lack its newline, and `setup` may append to the file.
echo >>"$env_file"
"""

PREPARE = rf"""
{installation.DEFINE_RETRY}
{installation.DEFINE_APT_INSTALL}
pip_install() {{ {PREFIX}/bin/pip {installation.PIP_INSTALL} --no-deps "$@"; }}

begin "checking the image"
command -v apt-get >/dev/null || fail "machine.install requires Debian or Ubuntu"
python3 -c '{installation.CHECK_PYTHON}' || fail "rmctl requires Python {installation.PYTHON_VERSIONS}"

begin "installing system packages"
retry apt_install ca-certificates curl python3-venv
"""

FROM_URL = r"""
begin "downloading machine.install.url"
retry curl -fsSL --globoff --connect-timeout 10 --max-time 120 -o "$scratch/download" --url "$wheel_url"

begin "verifying the wheel"
digest=$(sha256sum <"$scratch/download" | cut -d ' ' -f 1)
[ "$digest" = "$wheel_sha256" ] || fail "its SHA-256 is $digest, but machine.install.sha256 is $wheel_sha256"
"""

# The script names no wheel, so it stays valid across an upgrade of the server. Like the agent, it trusts only the CA
# whose digest ends the join token. See `api/agents/release_downloads.py`.
FROM_SERVER = rf"""
setting() {{ printf %s "$settings" | sed -n "s/^$1=//p"; }}
call() {{
    method=$1
    shift
    for server in $(setting RM_AGENTS | sed 's|tls://||g; s|[,\\]| |g'); do
        printf '\0\0\0\0\0' | curl -fsS --http2 --noproxy '*' --connect-timeout 10 --max-time 120 --data-binary @- \
            -H content-type:application/grpc -H te:trailers -D "$scratch/headers" -o "$scratch/message" "$@" \
            --connect-to "::$server" "https://server.rmctl/{RELEASE_SERVICE}/$method" || continue
        grep -q '^grpc-status: 0' "$scratch/headers" && tail -c +6 "$scratch/message" >"$scratch/download" && return
        grep ^grpc-message "$scratch/headers"
    done
    return 1
}}
token=$(setting RM_JOIN_TOKEN)

begin "verifying the server"
retry call Authority --insecure
[ "$(sha256sum <"$scratch/download")" = "${{token#*.}}  -" ] || fail "its CA does not match the join token"
openssl x509 -inform der -in "$scratch/download" -out "$scratch/ca"

begin "downloading the server's wheel"
retry call Wheel --cacert "$scratch/ca" --capath "$scratch" -H "rmctl-node: $node" -H "rmctl-join-token: ${{token%.*}}"
"""

INSTALL = rf"""
# pip requires a wheel's proper file name, which the URL may not have.
release=$(python3 -m zipfile -l "$scratch/download" 2>/dev/null |
    sed -n 's|^\(rmctl_fleet-[^/]*\)\.data/data/share/rmctl/requirements\.lock .*|\1|p')
[ -n "$release" ] || fail "it is not an rmctl-fleet wheel with a lock file"
wheel=$scratch/$release-py3-none-any.whl
mv "$scratch/download" "$wheel"

begin "installing rmctl"
python3 -m venv {PREFIX}
pip_install --no-index --force-reinstall "$wheel"
retry pip_install {installation.FROM_LOCK} {PREFIX}/{LOCK}
ln -sf {PREFIX}/bin/rmctl {PROGRAM}

begin "adding the agent's user and units"
{installation.ADD_AGENT_USER}
for unit in {PREFIX}/{UNITS}/rmctl-*; do
    case $unit in */rmctl-server.*) ;; *) cp -r "$unit" /etc/systemd/system/ ;; esac
done
systemctl daemon-reload
"""

ENGINE = rf"""
begin "installing Docker"
{installation.INSTALL_DOCKER}
{installation.GRANT_DOCKER}
"""

SETUP = r"""
begin "running machine.setup"
# Not in $scratch: /tmp may be mounted noexec.
(umask 077; printf '%s\n' "$setup" >/etc/rmctl/setup)
chmod 700 /etc/rmctl/setup
HOME=${HOME:-/root} /etc/rmctl/setup </dev/null || fail "it exited with status $?"
"""

# systemd uses only the last assignment of a variable, so the final line repeats the flags of all earlier ones.
START = r"""
begin "starting the agent"
chmod 600 "$env_file"
printf '\n# BEGIN launch settings%s' "$settings" >>"$env_file"
flags=$(sed -E -e '/^\s*[#;]/d' -e ':join' -e '/(^|[^\\])(\\\\)*\\$/{N;s/\\\n//;b join' -e '}' "$env_file" |
    sed -nE 's/^\s*RMCTL_AGENT_FLAGS\s*=\s*//p' | sed -E "s/^([\"'])(.*)\1\s*\$/\2/" | tr '\r\n' '  ')
address=$(hostname -I | cut -d ' ' -f 1)
[ -n "$address" ] || fail "the instance has no IP address"
printf '%s=%s--address %s\n# END launch settings\n' RMCTL_AGENT_FLAGS "$flags" "$address" >>"$env_file"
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
    return "".join(("#!/bin/sh\nset -eu\n", assignments, *steps, START))


def _settings(server: str, flags: Sequence[str]) -> str:
    """Return the agent's environment file entries."""
    return f"\nRM_AGENTS={escape(server)}\nRM_JOIN_TOKEN={JOIN_TOKEN}\nRMCTL_AGENT_FLAGS={join_flags(flags)}\n"
