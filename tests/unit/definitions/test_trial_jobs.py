"""`Trial.run_jobs`, and what a definition can read about jobs, their nodes and secrets."""

import pytest

from rmctl import Spec, resource_manager
from rmctl.testing import Trial


class NoSpec(Spec):
    pass


@resource_manager("probe", spec=NoSpec)
def probe(ctx, _resource):
    status = {
        "jobs": {job.name: job.status["address"] for job in ctx.list("job") if job.ready},
        "nodes": {node.name: node.status.get("address", "hidden") for node in ctx.list("node")},
        "keys": ctx.secret_keys("shop"),
    }
    return ctx.settled(status)


def a_bundle(count=1):
    spec = {"jobs": [{"jobName": "web", "command": ["serve"], "count": count}]}
    return {"kind": "bundle", "metadata": {"name": "shop"}, "spec": spec}


@pytest.fixture
def trial():
    with Trial(probe) as trial:
        trial.apply("it", {})
        trial.run()
        yield trial


def seen(trial, field):
    trial.run()
    return trial.get("it").status[field]


def test_jobs_follow_the_bundles_current_spec(trial):
    trial.put(a_bundle(3))
    trial.run_jobs("bundle/shop", ["192.0.2.1", "192.0.2.2"])
    assert trial.find("bundle/shop").ready
    assert list(seen(trial, "jobs").values()) == ["192.0.2.1", "192.0.2.2", "192.0.2.1"]

    trial.put(a_bundle(1))
    trial.run_jobs("bundle/shop", ["192.0.2.2"])
    assert seen(trial, "jobs") == {"shop/primary/web": "192.0.2.2"}

    trial.set_ready("job/shop/primary/web", ready=False)
    assert seen(trial, "jobs") == {}


def test_only_a_node_that_runs_one_of_the_projects_jobs_shows_its_address(trial):
    trial.put(a_bundle())
    trial.run_jobs("bundle/shop", ["192.0.2.1"])
    trial.run_jobs("bundle/shop", ["192.0.2.2"])
    assert seen(trial, "nodes") == {"node-192-0-2-1": "hidden", "node-192-0-2-2": "192.0.2.2"}


def test_a_new_key_of_a_secret_triggers_a_reconcile(trial):
    assert seen(trial, "keys") == []
    trial.set_secret("shop", "user", "ana")
    trial.set_secret("shop", "password", "swordfish")
    assert seen(trial, "keys") == ["password", "user"]


def test_a_mistake_says_what_is_expected(trial):
    trial.put(a_bundle())
    with pytest.raises(ValueError, match="call run_jobs for its bundle first"):
        trial.set_ready("job/shop/primary/web")
    with pytest.raises(ValueError, match="expected an existing bundle"):
        trial.run_jobs("bundle/other")
    with pytest.raises(ValueError, match="addresses: expected a list"):
        trial.run_jobs("bundle/shop", "127.0.0.1")
