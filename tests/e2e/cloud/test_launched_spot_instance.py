"""A spot instance whose agent is started by its user data reacts to notices from its metadata service."""

from __future__ import annotations

import pytest

from tests.support.cloud_servers import launches
from tests.support.elastic_pool import get
from tests.support.fleet import Fleet
from tests.support.metadata_service import metadata_service
from tests.support.spot_instance import FLEET, boot
from tests.support.waiting import until

FAR_FUTURE = "2100-01-01T00:00:00Z"


def runs_on(fleet: Fleet, node: str) -> bool:
    status = get(fleet, "job/web/primary/app")["status"]
    return (status.get("node"), status["phase"]) == (node, "running")


@pytest.mark.req("F410")
def test_a_job_moves_off_a_launched_spot_instance_after_an_interruption_notice(cloud):
    fleet, site = cloud
    with metadata_service() as reclaimed, metadata_service() as unaffected:
        assert fleet.rmctl("apply", "-f", "-", stdin=FLEET).code == 0
        first = boot(fleet, until(lambda: launches(site))[0], reclaimed)
        until(lambda: runs_on(fleet, first))
        assert get(fleet, f"node/{first}")["metadata"]["labels"]["from"] == "setup"

        reclaimed.interrupt(FAR_FUTURE)
        second = boot(fleet, until(lambda: launches(site)[1:])[0], unaffected)
        until(lambda: runs_on(fleet, second))
        until(lambda: get(fleet, f"interruption/{first}")["status"].get("movedJobs") == ["web/primary/app"])
        notice = get(fleet, f"interruption/{first}")["spec"]
        assert (notice["source"], notice["deadline"]) == ("agent", FAR_FUTURE)
