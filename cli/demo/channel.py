"""The live channel demo: a tiered pool with hot spares on mock EC2, and a backup replica on mock OCI."""

from __future__ import annotations

import shutil
import sys
from importlib.util import find_spec
from pathlib import Path

from rmctl.cli.client.session import Session
from rmctl.cli.commands.apply import send
from rmctl.cli.demo.ec2 import Ec2
from rmctl.cli.demo.mock_clouds import Documents, Scenario, await_step, names_of, run_scenario
from rmctl.cli.demo.oci import DemoOci
from rmctl.cli.demo.processes import EXAMPLES
from rmctl.cli.demo.viewer_proxy import ViewerProxy
from rmctl.cli.demo.workspace import free_port
from rmctl.cli.errors import CliError
from rmctl.cli.manifests.documents import load
from rmctl.cli.views.wire import ready, status
from rmctl.resources.extras import install_hint

CHANNEL = EXAMPLES / "15-live-channel" / "cloud"
SPARES = 2
STAND_IN = """\
import time
from rmctl.handover import Handover

handover = Handover()
segment = int(handover.start() or 1)
while True:
    print("segment", segment, flush=True)
    segment += 1
    time.sleep(0.5)
    handover.checkpoint(segment)
"""
SUGGESTIONS = (
    ("rmctl describe bundle/news", "see which replica is active, and why"),
    ("kill -9 $(rmctl get job/news/primary/encode -o jsonpath={.status.pid})", "crash the encoder"),
    ("rmctl switch news --to primary", "switch back"),
    ("rmctl migrate news/encode", "move it without losing a segment"),
)


def run(*, once: bool = False, data: Path | None = None) -> int:
    if find_spec("oci") is None:
        raise CliError("oci is not installed; the channel's backup replica runs on OCI", hint=install_hint("oci"))
    return run_scenario(
        Scenario((Ec2, DemoOci), _start_channel, ("live", "fallback"), SUGGESTIONS), once=once, data=data
    )


def _start_channel(session: Session) -> bool:
    manifests = load([str(CHANNEL / name) for name in ("fleet.yaml", "camera.yaml", "channel.yaml")])
    by_name = {manifest.document["metadata"]["name"]: manifest for manifest in manifests}
    encoder = by_name["encoder"].document
    if shutil.which("ffmpeg"):
        url = ViewerProxy(Session(session.flags)).url
        port = free_port(0)
        by_name["camera"].document["spec"]["jobs"][0]["parameters"] = {"port": port}
        encoder["spec"]["parameters"] = {"source": f"tcp://127.0.0.1:{port}", "channel": url}
        encoder["spec"]["command"][0] = sys.executable
        stream = f"ffplay {url}/live.m3u8"
    else:
        manifests = [manifest for manifest in manifests if manifest is not by_name["camera"]]
        encoder["spec"] = {"command": [sys.executable, "-c", STAND_IN], "migrationStrategy": "handover"}
        stream = "none: ffmpeg is not installed, so the encoder is a stand-in that prints numbered segments"
    spares = [manifest for manifest in manifests if manifest.document["kind"] == "spare-pool"]
    send(session, [manifest for manifest in manifests if manifest not in spares], dry_run=False)
    if not await_step(session, "launching", _reserved_nodes):
        return False
    send(session, spares, dry_run=False)  # only now, or the encoder would start on one of them
    return (
        await_step(session, "primary", lambda jobs, _nodes: _replica(jobs, "primary"))
        and await_step(session, "backup", lambda jobs, _nodes: _replica(jobs, "backup"))
        and await_step(session, "spares", _spares)
        and await_step(session, "stream", lambda _jobs, _nodes: stream)
    )


def _reserved_nodes(_jobs: Documents, nodes: Documents) -> str:
    return names_of([node for node in nodes if node["spec"].get("tier") == "reserved"])


def _replica(jobs: Documents, role: str) -> str:
    own = [job for job in jobs if (job["spec"]["bundle"], job["spec"]["role"]) == ("news", role)]
    if any(ready(job).status != "True" for job in own):
        return ""
    return ", ".join(f"{job['spec']['jobName']} on {status(job)['node']}" for job in own)


def _spares(jobs: Documents, nodes: Documents) -> str:
    used = {status(job).get("node") for job in jobs}
    idle = (node for node in nodes if node["metadata"]["name"] not in used)
    spares = [node for node in idle if node["spec"].get("spare") and ready(node).status == "True"]
    return names_of(spares) if len(spares) >= SPARES else ""
