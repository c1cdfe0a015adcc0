"""What users are told about the jobs and results that a cloud instance takes with it."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.streams import _locate
from rmctl.api.http.problems import Problem
from rmctl.api.http.resources.writes import delete
from rmctl.resources.instants import rfc3339
from rmctl.resources.streams import Read
from tests.support.api_user import CALLER, ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import protect
from tests.support.elastic_fleet import FIXED, a_tier, elastic_fleet, ref_of
from tests.support.http_serving import API, serving

pytestmark = pytest.mark.slow
BUNDLE, JOB = "bundle/fit", "job/fit/primary/run"
LOST_RESULTS = (
    "tier spot terminates an instance after it has been idle for 10m, which deletes its jobs' files and all but the "
    "end of their output, although the bundle is kept for 7d. Copy results with `rmctl cp` before then, or write them "
    "to shared storage"
)


@pytest.fixture
def fleet(tmp_path, clouds):
    with elastic_fleet(tmp_path, clouds) as fleet:
        yield fleet


def start(fleet):
    """Return the node of a job that is running on a cloud instance."""
    fleet.boot_seconds = 1
    fleet.apply("pool/local", {"tiers": [a_tier(idleSeconds=10)]})
    fleet.apply(BUNDLE, a_bundle(a_job_entry("run", restartOn="failure")))
    fleet.wait(lambda: fleet.get(JOB).status.phase == "running", 60)
    return fleet.get(JOB).status.node


@pytest.mark.parametrize(
    ("tier", "seconds", "warns"),
    [(a_tier(), 604_800, True), (a_tier(), 600, False), (a_tier(idleSeconds=0), 604_800, False), (FIXED, 9000, False)],
)
def test_apply_warns_if_an_idle_instance_would_not_last_as_long_as_the_bundle(fleet, tier, seconds, warns):
    fleet.apply("pool/local", {"tiers": [tier]})
    entry = a_job_entry("run", runToCompletion=True)
    result = ApiUser(fleet).apply(BUNDLE, a_bundle(entry, deleteAfterSeconds=seconds))
    assert [warning for warning in result.warnings if "idle" in warning] == ([LOST_RESULTS] if warns else [])


def test_cp_and_logs_say_that_the_instance_is_gone(fleet):
    node = start(fleet)
    fleet.exit(JOB, 0)
    fleet.advance(120, step=10)
    assert fleet.list("node") == ()
    job = fleet.get(JOB)
    with fleet.store.read() as tx, pytest.raises(Problem, match=f"its files were on {node}, which no longer exists"):
        _locate(tx, job, Read("result"))
    with serving(store=fleet.store) as server:
        response = server.client.get(f"{API}/namespaces/default/jobs/{job.name}/log")
    assert f"{node} no longer exists, and the output that it held is lost" in response.headers["Warning"]


def test_deleting_a_node_warns_of_its_protected_jobs(fleet):
    node = start(fleet)
    protect(fleet, BUNDLE)
    until = rfc3339(fleet.get(JOB).status.protection.until)
    deletion = fleet.store.write(lambda tx: delete(tx, ref_of(f"node/{node}"), CALLER))
    assert deletion.warnings == (f"fit/primary/run is protected until {until}, but deleting its node interrupts it",)
