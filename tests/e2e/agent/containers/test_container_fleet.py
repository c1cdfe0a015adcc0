"""Container jobs end to end, with a server, agents and the CLI."""

from __future__ import annotations

import json
import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import container_engine
from tests.support.cli_runs import CliResult
from tests.support.container_engine import CONTAINER_PROGRAMS, PASSWORD, USER, Site
from tests.support.fleet import Fleet, a_fleet
from tests.support.http_serving import a_document
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*CONTAINER_PROGRAMS)
site = container_engine.site
BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: site}
spec:
  pool: default
  jobs:
    - jobName: web
      image: IMAGE
      command: [sh, -c, "COMMAND"]
      requirements: {requiredCapacity: 0.5, requiredHostPorts: [PORT/tcp], onRuntimeFailure: avoidSpare}
      readiness: {tcp: PORT}
"""
COUNTS_AND_SERVES = """\
(i=0; while true; do i=$((i+1)); echo $i; busybox sleep 0.1; done) & exec busybox httpd -f -p PORT -h /rmctl"""


class ContainerFleet:
    """A server and two nodes, one with a container engine. The `site` bundle serves a page and prints numbers."""

    def __init__(self, fleet: Fleet, site: Site) -> None:
        self.fleet = fleet
        self.engine = ("--engine", f"unix:{site.socket}")
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.port = free.getsockname()[1]
        self.server = fleet.server()
        fleet.agent("bare")
        self.agent = fleet.agent("docked", *self.engine)

    def manifest(self, image: str) -> str:
        text = BUNDLE.replace("IMAGE", image).replace("COMMAND", COUNTS_AND_SERVES)
        return text.replace("PORT", str(self.port))

    def apply(self, manifest: str) -> CliResult:
        return self.fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "90s", stdin=manifest)

    def status(self, field: str) -> str:
        return self.fleet.rmctl("get", "job/site/primary/web", "-o", f"jsonpath={{.status.{field}}}").out.strip()

    def serves(self) -> bool:
        with socket.create_connection(("127.0.0.1", self.port)) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return connection.recv(8).startswith(b"HTTP/1.")

    def restart_agent(self) -> None:
        self.agent.popen.kill()
        self.agent.popen.wait()
        self.agent = self.fleet.restart_agent("docked", *self.engine)


@pytest.fixture
def shop(site: Site) -> Iterator[ContainerFleet]:
    with a_fleet() as fleet:
        yield ContainerFleet(fleet, site)


def test_an_image_runs_on_the_node_with_an_engine_and_outlives_the_agent(shop: ContainerFleet, site: Site) -> None:
    applied = shop.apply(shop.manifest(f"{site.registry}/shell:1"))
    assert applied.code == 0, applied.err
    pid, digest = int(shop.status("pid")), shop.status("imageDigest")
    assert (shop.status("node"), digest[:7], shop.serves()) == ("docked", "sha256:", True)
    result = shop.fleet.rmctl("run", "--image", f"{site.registry}/shell:1", "--", "sh", "-c", "echo hi; exit 3")
    assert (result.code, result.out) == (3, "hi\n"), result.err
    shop.restart_agent()
    assert shop.fleet.rmctl("wait", "node/docked").code == 0
    numbers = [int(line) for line in shop.fleet.rmctl("logs", "site/web", "--attempt", "1").out.split()]
    assert (int(shop.status("pid")), numbers) == (pid, list(range(1, len(numbers) + 1)))
    os.kill(pid, signal.SIGKILL)
    assert shop.fleet.rmctl("wait", "job/site/primary/web", "--for=jsonpath={.status.attempt}=2").code == 0
    assert shop.fleet.rmctl("wait", "job/site/primary/web").code == 0
    assert (shop.status("imageDigest"), shop.serves()) == (digest, True)
    events = site.podman("events", "--stream=false", "--filter", "type=container", "--format", "{{.Status}} {{.Name}}")
    first, second = (f"{shop.status('instanceId')[:-1]}{attempt}" for attempt in (1, 2))
    lines = events.splitlines()
    assert lines.index(f"remove {first}") < lines.index(f"start {second}"), "the two containers must not overlap"


def test_output_is_complete_even_if_the_engine_log_overflows(shop: ContainerFleet, site: Site) -> None:
    result = shop.fleet.rmctl("run", "--image", f"{site.registry}/shell:1", "--", "busybox", "seq", "500000")
    assert (result.code, result.out == "".join(f"{number}\n" for number in range(1, 500_001))) == (0, True), result.err


def test_a_wrong_tag_interrupts_nothing_and_can_be_undone(shop: ContainerFleet, site: Site) -> None:
    manifest = shop.manifest(f"{site.registry}/shell:1")
    assert shop.apply(manifest).code == 0
    pid = shop.status("pid")
    failed = shop.apply(manifest.replace("shell:1", "shell:9"))
    assert failed.code == 8
    assert "shell:9: image not found in the registry on docked" in failed.err
    assert shop.serves()
    assert shop.fleet.rmctl("undo", "bundle/site").code == 0
    assert shop.fleet.rmctl("wait", "bundle/site", "--timeout", "30s").code == 0
    assert shop.status("pid") == pid
    site.push_shell(f"{site.registry}/shell:2")
    planned = shop.fleet.rmctl("plan", "-f", "-", stdin=manifest.replace("shell:1", "shell:2"))
    assert f"→ docked  pulls {site.registry}/shell:2, then restarts" in planned.out
    assert shop.apply(manifest.replace("shell:1", "shell:2")).code == 0
    assert shop.status("pid") != pid


def test_a_private_image_runs_once_the_job_has_a_login(shop: ContainerFleet, site: Site) -> None:
    site.push_shell(f"{site.private}/shell:1")
    manifest = shop.manifest(f"{site.private}/shell:1")
    failed = shop.apply(manifest)
    assert (failed.code, f"{site.private} denied access" in failed.err) == (8, True), failed.err
    assert (shop.status("restarts.failed"), shop.status("conditions[?(@.type=='Ready')].reason")) == ("0", "NoImage")
    assert shop.fleet.rmctl("secret", "set", "registry", "example", stdin=f"{USER}:{PASSWORD}").code == 0
    login = "container: {login: {secret: registry, key: example}}"
    applied = shop.apply(manifest.replace("image: ", f"{login}\n      image: "))
    assert applied.code == 0, applied.err
    files = [path for path in shop.fleet.directory.rglob("*") if path.is_file()]
    locations = {
        path.relative_to(shop.fleet.directory).parts[0] for path in files if PASSWORD.encode() in path.read_bytes()
    }
    assert locations <= {"secrets"}


@pytest.mark.night
def test_a_server_that_is_killed_during_a_pull_starts_one_container(shop: ContainerFleet, site: Site) -> None:
    site.push_shell(f"{site.registry}/late:1")
    with site.paused_registry():
        assert shop.fleet.rmctl("apply", "-f", "-", stdin=shop.manifest(f"{site.registry}/late:1")).code == 0
        until(lambda: shop.fleet.rmctl("why", "site/web").out, lambda out: "pulling" in out)
        shop.server.popen.kill()
        shop.server.popen.wait()
    shop.server = shop.fleet.server()
    ready = shop.fleet.rmctl("wait", "bundle/site", "--for", "Ready", "--timeout", "90s")
    assert ready.code == 0, ready.err
    assert site.podman("ps", "--all", "--format", "{{.Names}}").split() == [shop.status("instanceId")]


def test_a_container_runs_in_a_sent_directory_and_mounts_one_read_only(
    shop: ContainerFleet, site: Site, tmp_path: Path
) -> None:
    fleet, image = shop.fleet, f"{site.registry}/shell:1"
    (tmp_path / "src/lib").mkdir(parents=True)
    (tmp_path / "src/lib/word").write_text("sent\n")
    sent = fleet.rmctl("run", "--image", image, "--send", str(tmp_path / "src"), "--", "busybox", "cat", "lib/word")
    assert (sent.code, sent.out) == (0, "sent\n")

    script = "busybox cat /rmctl/lib/word /app/lib/word; echo 2>&1 >/app/new"
    files = {".": {"from": "src"}, "/app": {"from": "src"}}
    job = {"jobName": "j", "image": image, "command": ["sh", "-c", f"{script}; true"], "files": files}
    (tmp_path / "b.json").write_text(json.dumps(a_document(spec={"jobs": [job | {"container": {"user": "1234"}}]})))
    assert fleet.rmctl("apply", "-f", str(tmp_path / "b.json")).code == 0
    assert fleet.rmctl("wait", "bundle/ch-1", "--for=completed").code == 0
    assert fleet.rmctl("logs", "ch-1").out == "sent\nsent\nsh: can't create /app/new: Read-only file system\n"
