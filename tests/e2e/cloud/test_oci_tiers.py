"""A server launches on a local OCI: first from a reservation, then in two sizes of one flexible shape."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator

import pytest

from rmctl.controllers.runtime.environment import Threads
from tests.support.cloud_servers import server_of
from tests.support.cloud_sites import OciSite, Reservation
from tests.support.fleet import Fleet
from tests.support.waiting import until

RESERVATION = "ocid1.capacityreservation.oc1..a"
POOL = f"""\
apiVersion: rmctl/v1
kind: pool
metadata: {{name: cloud}}
spec:
  tiers:
    - name: reserved
      kind: oci
      scaleOut: elastic
      zones: [AD-1]
      launchMode: reserved
      machine: {{image: image-1, subnets: [subnet-1], capacityReservation: {RESERVATION}}}
      candidateInstanceTypes:
        - {{instanceType: VM.Standard2.1, totalCapacity: 2, totalCores: 1, memoryMiB: 14000, pricePerHour: 0.01}}
    - name: flex
      kind: oci
      scaleOut: elastic
      zones: [AD-1]
      launchMode: reserved
      rootVolume: {{sizeGiB: 80}}
      machine: {{image: image-1, subnets: [subnet-1]}}
      candidateInstanceTypes:
        - {{instanceType: VM.Standard.E4.Flex, totalCapacity: 2, totalCores: 1, memoryMiB: 7000, pricePerHour: 0.1}}
        - {{instanceType: VM.Standard.E4.Flex, totalCapacity: 8, totalCores: 4, memoryMiB: 30000, pricePerHour: 0.4}}
"""


@pytest.fixture
def oci() -> Iterator[tuple[Fleet, OciSite]]:
    site = OciSite(Threads())
    with server_of(site) as fleet:
        yield fleet, site


def launch_for(fleet: Fleet, site: OciSite, name: str, vcpu: int) -> dict:
    """Applies a job, and returns the request that launched its instance."""
    before = len(site.world.instances)
    job = {"jobName": "app", "command": ["sleep", "1000"], "requirements": {"requiredCapacity": vcpu}}
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}}
    applied = fleet.rmctl("apply", "-f", "-", stdin=json.dumps({**bundle, "spec": {"pool": "cloud", "jobs": [job]}}))
    assert applied.code == 0, applied
    (instance,) = until(lambda: list(site.world.instances.values())[before:])
    return json.loads(instance.request.user_data)


def hourly_spend(fleet: Fleet) -> float:
    return json.loads(fleet.rmctl("get", "pool/cloud", "-o", "json").out)["status"]["spend"]["perHour"]


def test_jobs_fill_the_reservation_and_then_get_the_size_that_fits(oci: tuple[Fleet, OciSite]) -> None:
    fleet, site = oci
    site.reservations[RESERVATION] = Reservation("VM.Standard2.1", "AD-1")
    applied = fleet.rmctl("apply", "-f", "-", stdin=POOL)
    assert applied.code == 0, applied
    assert re.findall(r"spec\.tiers\S+ not set", applied.err) == ["spec.tiers[1].machine.capacityReservation: not set"]

    launches = [launch_for(fleet, site, name, vcpu) for name, vcpu in (("first", 2), ("second", 2), ("large", 7))]
    assert [(sent.get("capacityReservationId"), sent.get("shapeConfig")) for sent in launches] == [
        (RESERVATION, None),
        (None, {"vcpus": 2, "memoryInGBs": 8}),
        (None, {"vcpus": 8, "memoryInGBs": 32}),
    ]
    reason = f"capacity reservation {RESERVATION} has no VM.Standard2.1 capacity left"
    until(lambda: reason in fleet.rmctl("describe", "pool/cloud").out)
    until(lambda: hourly_spend(fleet) == pytest.approx(0.51))

    user_data = base64.b64decode(launches[2]["metadata"]["user_data"]).decode()
    (token,) = re.findall("RM_JOIN_TOKEN=(.*)", user_data)
    fleet.joined(launches[2]["freeformTags"]["rmctl:node"], token, "--capacity", "8", "--no-gpus")
    assert fleet.rmctl("wait", "bundle/large", "--timeout", "40s").code == 0
