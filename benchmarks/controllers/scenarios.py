"""The workloads.

Run as a program, this module measures one of them and prints the results as JSON.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from statistics import median
from typing import Any

from benchmarks.controllers.runs import WIDE_CHILDREN
from benchmarks.controllers.systems import OnKopf, OnRmctl, start_system
from benchmarks.schedulers.meter import Meter
from benchmarks.schedulers.rmctl_fleet import Rmctl
from benchmarks.schedulers.sandbox import prepare_namespaces
from benchmarks.schedulers.scheduler import SLEEP, HttpRequest

WARM_UP = 10
REACTIONS = 21
PAUSE_SECONDS = 0.2
IDLE_SECONDS = 20
FIRST_TEXT = "first"
SECOND_TEXT = "second"
TIMEOUT_SECONDS = 120


class Owners:
    """Creates owners, and follows the `note` in their statuses."""

    def __init__(self, system: OnRmctl | OnKopf) -> None:
        self.system = system
        self._notes: dict[str, str | None] = {}
        self._changed = threading.Condition()
        threading.Thread(target=self._watch, daemon=True).start()

    def create(self, names: Sequence[str], note: str) -> None:
        """Create owners, and wait until each reports `note`."""
        system = self.system
        head = {"apiVersion": system.api_version, "kind": system.kind}
        documents = [{**head, "metadata": {"name": name}, "spec": {"text": FIRST_TEXT}} for name in names]
        system.send_concurrently([HttpRequest("POST", system.owners, document) for document in documents])
        for name in names:
            self._wait(name, note)

    def change(self, names: Sequence[str]) -> None:
        """Change the owners' text, and wait until each reports it."""
        patch = {"spec": {"text": SECOND_TEXT}}
        self.system.send_concurrently([HttpRequest("PATCH", f"{self.system.owners}/{name}", patch) for name in names])
        for name in names:
            self._wait(name, SECOND_TEXT)

    def read_children(self, path: str, read: Callable[[Any], str | None]) -> dict[str, list[str | None]]:
        """Return a value from each child at `path`, grouped by the name of its owner."""
        values = defaultdict(list)
        for child in self.system.get(path)["items"]:
            (owner,) = child["metadata"]["ownerReferences"]
            values[owner["name"]].append(read(child))
        return values

    def time_reactions(self, names: Sequence[str]) -> Iterator[float]:
        """Relabel each child over an open connection, and yield the seconds until its owner's status follows."""
        body = json.dumps({"metadata": {"labels": {"note": "changed"}}}).encode()
        headers = {"Content-Type": "application/merge-patch+json", **self.system.headers}
        with closing(self.system.connect()) as connection:
            for name in names:
                time.sleep(PAUSE_SECONDS)
                began = time.monotonic()
                connection.request("PATCH", f"{self.system.inert_children}/{name}", body, headers)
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
            with closing(self.system.connect()) as connection:
                path = f"{self.system.owners}?watch=1&resourceVersion={version}"
                connection.request("GET", path, headers=self.system.headers)
                for change in map(json.loads, filter(bytes.strip, connection.getresponse())):
                    if change.get("type") not in ("ADDED", "MODIFIED"):
                        continue
                    owner = change["object"]
                    version = owner["metadata"]["resourceVersion"]
                    with self._changed:
                        self._notes[owner["metadata"]["name"]] = self.system.read_note(owner.get("status", {}))
                        self._changed.notify_all()


def burst(system: str, meter: Meter, count: int) -> Owners:
    """Create owners with one inert child each."""
    owners = _start(system, "single", meter)
    warm, names = _names("warm", WARM_UP), _names("memo", count)
    owners.create(warm, "none")
    meter.settle()
    with meter.step("create", count):
        owners.create(names, "none")
    texts = owners.read_children(owners.system.inert_children, owners.system.read_text)
    assert texts == {name: [FIRST_TEXT] for name in warm + names}
    return owners


def single(system: str, meter: Meter, count: int) -> None:
    """After a burst, relabel some children, and then leave the owners idle."""
    owners = burst(system, meter, count)
    meter.settle()
    meter.values["reaction"] = median(owners.time_reactions(_names("memo", count)[:REACTIONS])) * 1000
    meter.settle()
    before = meter.cpu_seconds()
    time.sleep(IDLE_SECONDS)
    meter.values["idle"] = (meter.cpu_seconds() - before) / IDLE_SECONDS * 100


def wide(system: str, meter: Meter, count: int) -> None:
    """Create owners with many inert children, and then change all of the children through their owners."""
    owners = _start(system, "wide", meter)
    warm, names = _names("warm", WARM_UP), _names("memo", count)
    owners.create(warm, FIRST_TEXT)
    owners.change(warm)
    meter.settle()
    with meter.step("create", count):
        owners.create(names, FIRST_TEXT)
    texts = owners.read_children(owners.system.inert_children, owners.system.read_text)
    assert [texts[name] for name in names] == [[FIRST_TEXT] * WIDE_CHILDREN] * count
    meter.settle()
    with meter.step("change", count):
        owners.change(names)
    texts = owners.read_children(owners.system.inert_children, owners.system.read_text)
    assert texts == {name: [SECOND_TEXT] * WIDE_CHILDREN for name in warm + names}


def nested(system: str, meter: Meter, count: int) -> None:
    """Create owners that each wait for a child of a second custom kind."""
    owners = _start(system, "nested", meter)
    warm, names = _names("warm", WARM_UP), _names("memo", count)
    owners.create(warm, FIRST_TEXT)
    meter.settle()
    with meter.step("create", count):
        owners.create(names, FIRST_TEXT)
    notes = owners.read_children(owners.system.pages, lambda page: owners.system.read_note(page["status"]))
    assert notes == {name: [FIRST_TEXT] for name in warm + names}


def starts(_system: str, meter: Meter, jobs: int) -> None:
    """Start jobs without owners on a real agent."""
    fleet = Rmctl()
    fleet.start_server()
    meter.server_pid = fleet.daemons["server"].pid
    fleet.add_node("one")
    fleet.watch()
    for step, count in (("warm", WARM_UP), ("start", jobs)):
        with meter.step(step, count):
            fleet.submit(_names(step, count), SLEEP)
            fleet.wait(step, count, "running")


def _start(name: str, controller: str, meter: Meter) -> Owners:
    system = start_system(name, controller)
    meter.server_pid = system.daemons["kube-apiserver" if name == "kopf" else "server"].pid
    return Owners(system)


def _names(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number:05}" for number in range(count)]


SCENARIOS = {"burst": burst, "single": single, "wide": wide, "nested": nested, "starts": starts}


def main(scenario: str, system: str, count: str) -> None:
    prepare_namespaces()
    meter = Meter()
    SCENARIOS[scenario](system, meter, int(count))
    print(json.dumps(meter.values))


if __name__ == "__main__":
    main(*sys.argv[1:])
