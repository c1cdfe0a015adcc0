"""The fleet's bundles, and how they differ from what the machines are running."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from benchmarks.served import document
from benchmarks.thousand.machines import Machine
from rmctl.resources.canonical_json import Document
from tests.support.builders import a_bundle, a_job_entry

JOBS_PER_NODE = 6
DOMAIN = "example.com"
CERTIFICATE_SECRET = "wildcard"


@dataclass
class App:
    name: str
    count: int
    is_routed: bool = False
    release: int = 1

    def manifest(self) -> Document:
        entry = a_job_entry("main", env={"RELEASE": str(self.release)})
        if self.count > 1:
            entry["count"] = self.count
        if self.is_routed:
            entry["requirements"]["requiredHostPorts"] = ["20000+/tcp"]
            entry["readiness"] = {"http": "/"}
            entry["routes"] = [{"host": f"{self.name}.{DOMAIN}", "certificate": {"secret": CERTIFICATE_SECRET}}]
        return document("bundle", self.name, a_bundle(entry, pool="default"))


def app_groups(nodes: int) -> list[list[App]]:
    """Return the routed apps, the other apps with `count`, and the single jobs."""
    routed = [App(f"site-{number}", 3, is_routed=True) for number in range(nodes // 5)]
    counted = [App(f"workers-{number}", 10) for number in range(nodes * 3 // 10)]
    singles = nodes * JOBS_PER_NODE - sum(app.count for app in routed + counted)
    return [routed, counted, [App(f"single-{number}", 1) for number in range(singles)]]


def wrong_apps(apps: Iterable[App], machines: Iterable[Machine]) -> list[str]:
    """Return the apps that are not running each of their jobs exactly once, in the latest release."""
    jobs: defaultdict[str, set[str]] = defaultdict(set)
    releases: defaultdict[str, Counter[int]] = defaultdict(Counter)
    for machine in machines:
        for instance in machine.workload():
            bundle = instance.job.partition(".")[0]
            jobs[bundle].add(instance.job)
            releases[bundle][machine.releases[instance.instance_id]] += 1
    return [
        app.name for app in apps if len(jobs[app.name]) != app.count or releases[app.name] != {app.release: app.count}
    ]


def wrong_edges(machines: Sequence[Machine]) -> list[str]:
    """Return the edge nodes whose backends are not exactly the running routed jobs."""
    running = endpoints(machines)
    return [machine.name for machine in machines if machine.is_edge and machine.backends() != running]


def endpoints(machines: Iterable[Machine]) -> set[tuple[str, str]]:
    """Return each routed job that is running on these machines, with its endpoint."""
    return {
        (instance.job, f"{machine.address}:{port.removesuffix('/tcp')}")
        for machine in machines
        for instance in machine.workload()
        for port in instance.ports
    }
