"""Sets up a real server's default pool, and sends services to it."""

from __future__ import annotations

import json
from typing import Any

import httpx2

from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.fleet import Fleet
from tests.support.http_serving import a_document


def send(fleet: Fleet, verb: str, kind: str, name: str, spec: Any, *flags: str) -> Any:
    return fleet.rmctl(verb, "-f", "-", *flags, stdin=json.dumps(a_document(kind, name, spec)))


def a_service(vcpu: float = 1, requirements: Any = None, **entry: Any) -> Any:
    return a_bundle(
        a_job_entry(requirements={"requiredCapacity": vcpu, **(requirements or {})}, **entry), pool="default"
    )


def set_up(fleet: Fleet, *capacities: int, zones: str = "a", **pool: Any) -> None:
    result = send(fleet, "apply", "pool", "default", a_pool(**pool))
    assert result.code == 0, result
    for number, vcpu in enumerate(capacities):
        fleet.agent(f"n{number + 1}", "--capacity", str(vcpu), "--zone", zones[number % len(zones)])


def fetch(fleet: Fleet, path: str) -> str:
    transport = httpx2.HTTPTransport(uds=str(fleet.directory / "rmctl.sock"), verify=False)
    with httpx2.Client(transport=transport, timeout=60) as client:
        return client.get(f"http://localhost{path}").raise_for_status().text
