"""The workloads.

Run as a program, this module measures one of them and prints the results as JSON.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from statistics import median

from benchmarks.controllers import OWNERS
from benchmarks.controllers.systems import OnKopf, OnRmctl
from benchmarks.schedulers.meter import Meter
from benchmarks.schedulers.rmctl_fleet import Rmctl
from benchmarks.schedulers.sandbox import prepare_namespaces
from benchmarks.schedulers.scheduler import SLEEP, HttpRequest

WARM_UP = 10
REACTIONS = 21
PAUSE_SECONDS = 0.2
IDLE_SECONDS = 20
JOBS = 200
TIMEOUT_SECONDS = 120


class Owners:
    """Creates owners, and follows the `note` in their statuses."""

    def __init__(self, system: OnRmctl | OnKopf) -> None:
        self._system = system
        self._notes: dict[str, str | None] = {}
        self._changed = threading.Condition()
        threading.Thread(target=self._watch, daemon=True).start()

    def create(self, names: Sequence[str]) -> None:
        system = self._system
        head = {"apiVersion": system.api_version, "kind": system.kind}
        documents = [{**head, "metadata": {"name": name}, "spec": {"text": name}} for name in names]
        system.send_concurrently([HttpRequest("POST", system.owners, document) for document in documents])
        for name in names:
            self._wait(name, "none")

    def time_reactions(self, names: Sequence[str]) -> Iterator[float]:
        """Relabel each child over an open connection, and yield the seconds until its owner's status follows."""
        body = json.dumps({"metadata": {"labels": {"note": "changed"}}}).encode()
        headers = {"Content-Type": "application/merge-patch+json", **self._system.headers}
        with closing(self._system.connect()) as connection:
            for name in names:
                time.sleep(PAUSE_SECONDS)
                began = time.monotonic()
                connection.request("PATCH", f"{self._system.children}/{name}", body, headers)
                connection.getresponse().read()
                self._wait(name, "changed")
                yield time.monotonic() - began

    def _wait(self, name: str, note: str) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: self._notes.get(name) == note, TIMEOUT_SECONDS):
                raise TimeoutError(f'timed out waiting for {name} to report "{note}"')

    def _watch(self) -> None:
        version = "0"
        while True:  # a server may disconnect a slow reader
            with closing(self._system.connect()) as connection:
                path = f"{self._system.owners}?watch=1&resourceVersion={version}"
                connection.request("GET", path, headers=self._system.headers)
                for change in map(json.loads, filter(bytes.strip, connection.getresponse())):
                    if change.get("type") not in ("ADDED", "MODIFIED"):
                        continue
                    owner = change["object"]
                    version = owner["metadata"]["resourceVersion"]
                    with self._changed:
                        self._notes[owner["metadata"]["name"]] = self._system.read_note(owner.get("status", {}))
                        self._changed.notify_all()


def measure_owners(name: str, meter: Meter, scale: float) -> None:
    system = OnRmctl() if name == "rmctl" else OnKopf()
    system.start()
    owners = Owners(system)
    owners.create(_names("warm", WARM_UP))
    meter.settle()
    names = _names("memo", round(OWNERS * scale))
    with meter.step("burst", len(names)):
        owners.create(names)
    assert len(system.get(system.children)["items"]) == WARM_UP + len(names)
    meter.values["reaction"] = median(owners.time_reactions(names[:REACTIONS])) * 1000
    meter.settle()
    before = meter.cpu_seconds()
    time.sleep(IDLE_SECONDS)
    meter.values["idle"] = (meter.cpu_seconds() - before) / IDLE_SECONDS * 100


def measure_starts(tree: str, meter: Meter, scale: float) -> None:
    """Start jobs with the server and the agent of this source tree."""
    os.environ["PYTHONPATH"] = tree
    fleet = Rmctl()
    fleet.start_server()
    meter.server_pid = fleet.daemons["server"].pid
    fleet.add_node("one")
    fleet.watch()
    for step, count in (("warm", WARM_UP), ("start", max(round(JOBS * scale), 1))):
        with meter.step(step, count):
            fleet.submit(_names(step, count), SLEEP)
            fleet.wait(step, count, "running")


def _names(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number:05}" for number in range(count)]


def main(scenario: str, system: str, scale: str) -> None:
    prepare_namespaces()
    meter = Meter()
    {"owners": measure_owners, "starts": measure_starts}[scenario](system, meter, float(scale))
    print(json.dumps(meter.values))


if __name__ == "__main__":
    main(*sys.argv[1:])
