"""Measures the time from an API request until the job's process is forked, with a real server and agent."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median

from benchmarks.results import BenchmarkResult, percentile
from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import MERGE_PATCH, ApiClient
from rmctl.cli.errors import ApiStatusError
from rmctl.resources.canonical_json import Document
from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import Fleet, a_fleet

STARTS = 25
CHANGES_PER_SECOND = 100
BUNDLES = "/apis/rmctl/v1/namespaces/default/bundles"
TEMPLATES = "/apis/rmctl/v1/namespaces/default/templates"
GOAL_SECONDS = 0.060


class Starter:
    """Starts single-job bundles sequentially on one node."""

    def __init__(self, fleet: Fleet) -> None:
        self._client = ApiClient(ServerAddress("unix", str(fleet.directory / "rmctl.sock")))
        self._instances = fleet.directory / "agents" / "mybox" / "instances"
        self._seen: set[str] = set()
        self._number = 0

    def start(self) -> float:
        """Start a job, delete it, and return the seconds from the request to the fork."""
        self._number += 1
        name = f"b{self._number}"
        document = {
            "apiVersion": "rmctl/v1",
            "kind": "bundle",
            "metadata": {"name": name},
            "spec": a_bundle(a_job_entry(requirements={"requiredCapacity": 0.1}), pool="default"),
        }
        requested_at = time.time()
        self._client.send("POST", BUNDLES, document)
        forked = self._forked() - requested_at
        self._client.send("DELETE", f"{BUNDLES}/{name}")
        while self._exists(name):
            time.sleep(0.01)
        return forked

    def _forked(self) -> float:
        """Wait for the new instance, and return the fork time that its shim recorded."""
        while True:
            for path in self._instances.glob("*/job.json"):
                if path.parent.name not in self._seen:
                    self._seen.add(path.parent.name)
                    return float(json.loads(path.read_text())["at"])
            time.sleep(0.002)

    def _exists(self, name: str) -> bool:
        try:
            self._client.get(f"{BUNDLES}/{name}")
        except ApiStatusError:
            return False
        return True


def measure() -> Iterator[BenchmarkResult]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("mybox", "--capacity", "4")
        starter = Starter(fleet)
        starter.start()
        yield _result("start: idle", starter)
        with _changes(fleet):
            yield _result(f"start: {CHANGES_PER_SECOND} changes/s", starter)


def _result(name: str, starter: Starter) -> BenchmarkResult:
    starts = [starter.start() for _ in range(STARTS)]
    p50, p90 = median(starts), percentile(starts, 0.9)
    text = f"p50 {p50 * 1e3:.0f} ms, p90 {p90 * 1e3:.0f} ms"
    return BenchmarkResult(name, text, f"≤ {GOAL_SECONDS * 1e3:.0f} ms", p50 <= GOAL_SECONDS)


@contextmanager
def _changes(fleet: Fleet) -> Iterator[None]:
    """Change a resource at a constant rate in the background."""
    client, done = ApiClient(ServerAddress("unix", str(fleet.directory / "rmctl.sock"))), threading.Event()
    template: Document = {
        "apiVersion": "rmctl/v1",
        "kind": "template",
        "metadata": {"name": "busy"},
        "spec": {"images": ["a"]},
    }
    client.send("POST", TEMPLATES, template)

    def change() -> None:
        number = 0
        while not done.wait(1 / CHANGES_PER_SECOND):
            number += 1
            labels = {"metadata": {"labels": {"n": str(number)}}}
            client.send("PATCH", f"{TEMPLATES}/busy", labels, content_type=MERGE_PATCH)

    busy = threading.Thread(target=change)
    busy.start()
    try:
        yield
    finally:
        done.set()
        busy.join()
