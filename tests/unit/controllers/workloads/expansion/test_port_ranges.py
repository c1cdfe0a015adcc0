"""A port range is one claim, from the manifest to the container's bindings."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.placement import place
from rmctl.placement.result import Placed
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_fields.references import first_port
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_bundle, a_job_entry
from tests.support.job_stage import stage
from tests.support.placement_worlds import ONE_TIER, a_claim, a_fleet, a_node, a_request

PORTS = "spec.jobs[0].requirements.requiredHostPorts"
RTP = "10000-10099/udp"
FORMS = "must be a range such as 10000-10099/udp or 10000-10099:20000-20099/udp, with ports from 1 to 65535"


def entry(*ports: str, name: str = "web", **fields: Any) -> dict[str, Any]:
    return a_job_entry(name, requirements={"requiredHostPorts": list(ports)}, **fields)


def specs(*entries: dict[str, Any]) -> list[JobSpec]:
    return [job.spec for job in expand("ch", parse(BundleSpec, a_bundle(*entries)), {})]


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        (RTP, RTP),
        ("10000-10099:10000-10099/udp", RTP),
        ("127.0.0.1:10000-10099:20000-20099/udp", "127.0.0.1:10000-10099:20000-20099/udp"),
        ("080-080:81-81/tcp", "80:81/tcp"),
        ("49152-65535/udp", "49152-65535/udp"),
    ],
)
def test_a_range_is_stored_in_one_form(written: str, stored: str) -> None:
    (spec,) = specs(entry(written, image="app"))
    assert spec.requirements.required_host_ports == (stored,)


@pytest.mark.parametrize(
    ("port", "problem"),
    [
        ("10099-10000/udp", "must have the lower port first, as in 10000-10099"),
        ("10-11:21-20/udp", "must have the lower port first, as in 20-21"),
        ("1-16385/udp", "has 16385 ports, but a range can have at most 16384"),
        ("10-19:20/udp", "must map to as many container ports as it has host ports (10)"),
        ("10:20-29/udp", "must map to as many container ports as it has host ports (1)"),
        ("10-19+/udp", "cannot combine a range with +; remove the +, and each member runs on a different node"),
        ("10-19", f"{FORMS}; use 10-19/tcp"),
        ("10-/udp", FORMS),
        ("0-9/udp", FORMS),
        ("65530-65536/udp", FORMS),
    ],
)
def test_an_invalid_range_gets_one_error(port: str, problem: str) -> None:
    with pytest.raises(Invalid) as caught:
        specs(entry(port, image="app"))
    assert list(map(str, caught.value.errors)) == [f'{PORTS}[0]: "{port}" {problem}']


@pytest.mark.parametrize(
    ("entries", "problem"),
    [
        ([entry(RTP, "10099/udp")], f'"{RTP}" overlaps "10099/udp"'),
        ([entry(RTP, "9999+/udp", count=2)], f'"{RTP}" overlaps "10000/udp"'),
        ([entry("10-11:20-21/udp")], '"10-11:20-21/udp" maps a container port, which requires an image'),
        (
            [entry(RTP), entry("10099-10100/udp", name="side", coLocateWith=["web"])],
            f'10099-10100/udp overlaps {RTP}, which is already used by co-located job "web"',
        ),
    ],
)
def test_ranges_that_can_never_be_published_are_rejected(entries: list[dict[str, Any]], problem: str) -> None:
    with pytest.raises(Invalid) as caught:
        specs(*entries)
    assert [error.message for error in caught.value.errors] == [problem]


def test_references_use_the_first_port() -> None:
    (spec,) = specs(entry(RTP, "10000/tcp", command=["serve", "${port}"]))
    assert (spec.command, first_port(spec.requirements.host_ports)) == (("serve", "10000"), 10000)


@pytest.mark.parametrize(
    ("held", "asked", "reason"),
    [
        (RTP, "10099/udp", "has port 10099/udp in use"),
        ("10000/udp", RTP, f"has a port of {RTP} in use"),
        ("9000-10000/udp", RTP, f"has a port of {RTP} in use"),
        ("10010-10020/udp", RTP, f"has a port of {RTP} in use"),
        ("10100-10199/udp", RTP, None),
        ("10000-10099/tcp", RTP, None),
        (RTP, "9999/udp", None),
    ],
)
def test_the_placer_avoids_a_node_with_an_overlapping_claim(held: str, asked: str, reason: str | None) -> None:
    fleet, request = a_fleet(a_node("a")), a_request(ports=(asked,))
    assert isinstance(place(request, fleet, ONE_TIER).outcome, Placed)
    fleet.put_claim(a_claim("a", ports=(held,)))
    for _ in range(40):  # enough conflicts for the ports to get their own bucket index
        outcome = place(request, fleet, ONE_TIER).outcome
        assert isinstance(outcome, Placed) if reason is None else reason in str(outcome)
    fleet.drop_claim(a_claim("a").allocation)
    assert isinstance(place(request, fleet, ONE_TIER).outcome, Placed)


def test_members_with_a_range_are_not_told_to_use_plus() -> None:
    ports = {"requirements": {"requiredHostPorts": [RTP]}}
    env = stage("node-a", member=2, jobName="web-2", **ports)
    env.sibling("ch.primary.web", on="node-a", **ports)
    env.run()
    ready = env.condition_tuple()
    assert ready is not None
    assert ready[2].endswith(f"; {RTP} is in use on 1 node by other replicas of this job: each needs its own node")
