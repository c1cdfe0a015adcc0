"""The user data of a launched instance: a shell script that starts the agent on the first boot."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.machine_requests import JOIN_TOKEN
from rmctl.resources.kinds.pool import Machine


def boot_script(machine: Machine, server: str, flags: Sequence[str]) -> str:
    """`flags` are options of `rmctl agent`, without spaces: the systemd unit splits them there."""
    options = " ".join(flags)
    lines = (f"RM_AGENTS={server}", f"RM_JOIN_TOKEN={JOIN_TOKEN}", f"RMCTL_AGENT_FLAGS={options} --address $address")
    return "\n".join(
        (
            "#!/bin/sh",
            "set -eu",
            "umask 077",
            "address=$(hostname -I | cut -d ' ' -f 1)",
            "mkdir -p /etc/rmctl",
            "cat >/etc/rmctl/agent.env <<END",
            *lines,
            "END",
            "systemctl enable --now rmctl-agent",
            "",
        )
    )
