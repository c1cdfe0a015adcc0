"""A cloud instance is terminated only once the results of its retained runs are on the server, or cannot be."""

from __future__ import annotations

import pytest

from rmctl.api.agents.result_copies import Unavailable
from rmctl.resources.names import KEEP_RESULTS_ANNOTATION
from rmctl.resources.status.health import health_of
from rmctl.store import resources, saved_results
from rmctl.store.specs import blobs
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import a_tier, elastic_fleet, ref_of

pytestmark = pytest.mark.slow
BUNDLE, JOB = "bundle/fit", "job/fit/primary/run"
WEEK, LARGE = 7 * 86400, 2**30


@pytest.fixture
def fleet(tmp_path, clouds):
    with elastic_fleet(tmp_path, clouds) as fleet:
        yield fleet


def finish(fleet, *, keep=False, idle_seconds=10, **files):
    """Run a job that writes these files, and return its node."""
    fleet.boot_seconds, fleet.node_results.files = 1, files
    fleet.apply("pool/local", {"tiers": [a_tier(idleSeconds=idle_seconds)]})
    fleet.apply(BUNDLE, a_bundle(a_job_entry("run", runToCompletion=True), deleteAfterSeconds=WEEK))
    if keep:
        annotations = {KEEP_RESULTS_ANNOTATION: "true"}
        fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(BUNDLE)), annotations=annotations))
    fleet.wait(lambda: fleet.get(JOB).status.phase == "running", 60)
    node = fleet.get(JOB).status.node
    fleet.exit(JOB, 0)
    return node


def saved_bytes(fleet):
    with fleet.store.read() as tx:
        return saved_results.total_bytes(tx)


def test_a_large_file_is_named_and_keeps_no_instance_and_the_copy_lasts_as_long_as_the_bundle(fleet):
    node = finish(fleet, result=5000, data=LARGE)
    fleet.advance(120, step=10)
    assert fleet.list("node") == ()
    assert fleet.condition(BUNDLE) == ("Completed", f"job completed; not copied from {node}: data (1.0 GiB)")

    fleet.advance(2 * blobs.RETENTION_SECONDS, step=1800)
    fleet.write(lambda tx: [delete(tx) for delete in list(blobs.collect_garbage(tx))])
    assert fleet.store.write(lambda tx: (blobs.total_bytes(tx), blobs.evict(tx, 1))) == (0, False)
    assert saved_bytes(fleet) > 5000

    fleet.delete(BUNDLE)
    fleet.advance(5)
    assert saved_bytes(fleet) == 0


def test_a_stated_keep_retains_no_instance_if_everything_was_copied(fleet):
    finish(fleet, keep=True, result=5000)
    fleet.advance(120, step=10)
    assert (fleet.list("node"), fleet.condition(BUNDLE)) == ((), ("Completed", "job completed"))


@pytest.mark.parametrize("deleted", ["bundle", "node"])
def test_a_stated_keep_retains_the_instance_of_a_large_file_as_a_problem(fleet, deleted):
    node = finish(fleet, keep=True, model=LARGE)
    fleet.advance(1800, step=60)
    health = health_of(fleet.get(f"node/{node}"))
    assert (health.reason, len(fleet.cloud.live_instances)) == ("KeptResults", 1)
    assert "at 0.1 per hour" in health.message

    fleet.delete(BUNDLE if deleted == "bundle" else f"node/{node}")
    fleet.advance(240, step=10)
    assert fleet.list("node") == ()


@pytest.mark.parametrize("is_drained", [False, True])
def test_an_instance_waits_for_a_delayed_copy_across_a_restart(fleet, is_drained):
    fleet.node_results.error = Unavailable("not connected")
    node = finish(fleet, idle_seconds=3600 if is_drained else 10, result=5000)
    if is_drained:
        fleet.apply(f"drain/{node}", {"node": node})
    fleet.advance(40, step=5)
    assert (fleet.condition(f"node/{node}", "Retained")[0], len(fleet.cloud.live_instances)) == ("SavingResults", 1)

    fleet.restart_server()
    fleet.node_results.error = None
    fleet.advance(180, step=10)
    assert fleet.list("node") == ()
    assert saved_bytes(fleet) > 5000


def test_a_forced_drain_of_a_busy_instance_copies_the_results_of_its_finished_runs(fleet):
    fleet.boot_seconds = 1
    fleet.apply("pool/local", {"tiers": [a_tier(maxNodes=1)]})
    fleet.apply("bundle/app", a_bundle())
    node = finish(fleet, result=5000)
    fleet.advance(30, step=5)
    assert (fleet.get("job/app/primary/web").status.node, saved_bytes(fleet)) == (node, 0)

    fleet.apply(f"drain/{node}", {"node": node, "force": True, "timeoutMs": 5000})
    fleet.advance(180, step=5)
    assert node not in [each.name for each in fleet.list("node")]
    assert saved_bytes(fleet) > 5000


def test_a_copy_that_keeps_failing_is_reported_and_keeps_no_instance(fleet):
    fleet.node_results.error = Unavailable("no response")
    node = finish(fleet, result=5000)
    fleet.advance(580, step=20)
    assert fleet.list("node") == ()
    assert fleet.condition(BUNDLE)[1] == f"job completed; not copied from {node}: its files (no response)"


def test_a_copy_whose_outcome_stays_unknown_times_out(fleet):
    fleet.node_results.error = OSError("the disk has failed")
    finish(fleet, result=5000)
    fleet.advance(540, step=30)
    assert len(fleet.cloud.live_instances) == 1
    fleet.advance(300, step=30)
    assert len(fleet.cloud.live_instances) == 0
