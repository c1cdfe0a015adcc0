"""The live channel demo: a tiered pool with hot spares on mock EC2, and a backup replica on mock OCI."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from rmctl.cli.client.session import Session
from rmctl.cli.commands.apply import send
from rmctl.cli.demo.ec2 import Ec2
from rmctl.cli.demo.mock_clouds import Documents, Scenario, await_step, names_of, run_scenario
from rmctl.cli.demo.oci import DemoOci
from rmctl.cli.demo.processes import EXAMPLES
from rmctl.cli.errors import CliError
from rmctl.cli.manifests.documents import load
from rmctl.cli.views.wire import ready, status
from rmctl.resources.extras import install_hint

CHANNEL = EXAMPLES / "15-live-channel" / "cloud"
SPARES = 2
SUGGESTIONS = (
    ("rmctl describe bundle/news", "see which replica is active, and why"),
    ("kill -9 $(rmctl get job/news/primary/encode -o jsonpath={.status.pid})", "crash the encoder"),
    ("rmctl switch news --to primary", "switch back"),
    ("rmctl migrate news/encode --strategy handover", "move it without losing a segment"),
)


def run(*, once: bool = False, data: Path | None = None) -> int:
    if find_spec("oci") is None:
        raise CliError("oci is not installed; the channel's backup replica runs on OCI", hint=install_hint("oci"))
    return run_scenario(
        Scenario((Ec2, DemoOci), _start_channel, ("live", "fallback"), SUGGESTIONS), once=once, data=data
    )


def _start_channel(session: Session) -> bool:
    send(session, load([str(CHANNEL / "fleet.yaml"), str(CHANNEL / "channel.yaml")]), dry_run=False)
    return (
        await_step(session, "primary", lambda jobs, _nodes: _replica(jobs, "primary"))
        and await_step(session, "backup", lambda jobs, _nodes: _replica(jobs, "backup"))
        and await_step(session, "spares", _spares)
    )


def _replica(jobs: Documents, role: str) -> str:
    own = [job for job in jobs if job["spec"]["role"] == role]
    if any(ready(job).status != "True" for job in own):
        return ""
    return ", ".join(f"{job['spec']['jobName']} on {status(job)['node']}" for job in own)


def _spares(jobs: Documents, nodes: Documents) -> str:
    used = {status(job).get("node") for job in jobs}
    idle = (node for node in nodes if node["metadata"]["name"] not in used)
    spares = [node for node in idle if node["spec"].get("spare") and ready(node).status == "True"]
    return names_of(spares) if len(spares) >= SPARES else ""
