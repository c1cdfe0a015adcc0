"""A real server launches from the first tier in cloud.md, which specifies no image ID, size or price."""

from __future__ import annotations

import re
import runpy
from collections.abc import Iterator

import pytest

from rmctl.controllers.runtime.environment import Threads
from tests.architecture.tree import ROOT
from tests.support.catalog_sites import AMI, DEBIAN, NEWER_AMI, CatalogEc2, denied
from tests.support.cloud_servers import server_of
from tests.support.fleet import Fleet
from tests.support.waiting import until

DOCS = ROOT / "docs"
BLOCKS = runpy.run_path(str(DOCS / "tools" / "page_commands.py"))["blocks"](
    (DOCS / "cloud.md").read_text(encoding="utf-8")
)
POOL = next(block.text for block in BLOCKS if block.argument == "pool.yaml")
BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: %s}
spec:
  pool: cloud
  jobs:
    - jobName: app
      command: [sleep, "1000"]
      requirements: {requiredCapacity: %d, requiredMemoryMiB: %d, onRuntimeFailure: avoidSpare}
"""
SPARES = """\
apiVersion: rmctl/v1
kind: spare-pool
metadata: {name: cloud}
spec: {pool: cloud, targetCount: 0, shape: {instanceType: "%s", region: eu-central-1}}
"""


@pytest.fixture
def discovering() -> Iterator[tuple[Fleet, CatalogEc2]]:
    site = CatalogEc2(Threads())
    with server_of(site) as fleet:
        yield fleet, site


def test_the_cheapest_fitting_type_is_launched_with_the_pinned_image(discovering: tuple[Fleet, CatalogEc2]) -> None:
    fleet, site = discovering
    manifests = f"{POOL}---\n{BUNDLE % ('web', 1, 8192)}"
    planned = fleet.rmctl("plan", "-f", "-", stdin=manifests)
    assert planned.code == 0, planned
    assert f"instance types, starting with m6i.large (0.096 per hour), and image {AMI}" in planned.out
    assert "a new m6i.xlarge in tier on-demand" in planned.out

    assert fleet.rmctl("apply", "-f", "-", stdin=manifests).code == 0
    (launch,) = until(lambda: site.launches)
    assert (launch["InstanceType"], launch["ImageId"]) == ("m6i.xlarge", AMI)

    site.parameters[DEBIAN] = NEWER_AMI
    site.errors["GetProducts"] = denied("GetProducts")
    wider = POOL.replace('"m6i.*"', '"m6i.*", "m99.*"')
    assert fleet.rmctl("apply", "-f", "-", stdin=f"{wider}---\n{BUNDLE % ('batch', 6, 0)}").code == 0
    launch = until(lambda: site.launches[1:])[0]
    assert (launch["InstanceType"], launch["ImageId"]) == ("m6i.2xlarge", AMI)

    described = until(lambda: fleet.rmctl("describe", "pool/cloud").out, lambda text: "AccessDenied" in text)
    for line in (
        r"Refreshed +\d+\w+ ago",
        f"Image +{AMI}",
        "Problem +pricing:GetProducts: AccessDeniedException: .*; using the last known prices",
        r'Problem +"m99\.\*" matches no aws instance type in eu-central-1',
        r"m6i\.large +2 vCPU +7577 MiB estimated +0\.096 per hour",
    ):
        assert re.search(line, described), described
    assert fleet.rmctl("apply", "-f", "-", stdin=SPARES % "m6i.large").code == 0
    for name in ("c6i.large", "m6i.*"):
        rejected = fleet.rmctl("apply", "-f", "-", stdin=SPARES % name)
        assert f'"{name}" is not an instance type of tier on-demand' in rejected.err
