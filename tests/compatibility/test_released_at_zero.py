"""Released clients and agents work with an entry at zero."""

import json

import pytest

from tests.compatibility.releases import output, released
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.fleet import a_fleet
from tests.support.http_serving import a_document

pytestmark = pytest.mark.night


@pytest.mark.parametrize("version", ["0.3.0", "0.6.0"])
def test_a_release_applies_and_awaits_zero(version: str) -> None:
    with a_fleet() as fleet, released(version, fleet) as old:
        fleet.server()
        output(fleet, "apply", "-f", "-", stdin=json.dumps(a_document("pool", "default", a_pool())))
        old.agent("one")
        for count, phase in ((1, "running"), (0, "dormant"), (1, "running")):
            manifest = a_document(name="shop", spec=a_bundle(a_job_entry("web", count=count), pool="default"))
            output(old, "apply", "-f", "-", "--wait", "--timeout=60s", stdin=json.dumps(manifest))
            assert output(old, "get", "job/shop/primary/web", "-o", "jsonpath={.status.phase}").strip() == phase
            assert ("scaled to zero" in output(old, "describe", "bundle/shop")) == (count == 0)
