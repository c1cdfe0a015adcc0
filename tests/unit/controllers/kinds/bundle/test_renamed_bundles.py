"""A job that must not run twice waits for its old self in a bundle that is being deleted."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations import batch, pruning
from rmctl.api.http.queries import WriteOptions
from tests.fixtures.controller_fleets import api_user, four_cpu_fleet  # noqa: F401
from tests.support.api_user import CALLER
from tests.support.builders import a_bundle, a_job_entry
from tests.support.bundle_writes import serving
from tests.support.http_serving import a_document
from tests.support.shop_bundle import declare_lost, delay_stops

OLD = "job/one/primary/web"
OTHER_PROGRAM = {"command": ["other"]}


def held(name="web", **fields):
    return a_job_entry(name, **{"onDisconnect": "hold", **fields})


def apply_and_prune(fleet, name, *entries, **fields):
    submissions = batch.read_submissions([a_document("bundle", name, a_bundle(*entries, **fields), labels={"a": "b"})])
    options = WriteOptions("test", caller=CALLER)

    def write(tx):
        batch.apply(tx, submissions, options)
        pruning.run(tx, pruning.read({"prune": {"selector": "a=b"}}, submissions), options)

    fleet.write(write)
    fleet.advance(2)


def stop_slowly(fleet, monkeypatch):
    """Return the function that lets the old job exit."""
    status = fleet.get(OLD).status
    delay_stops(fleet, status.node, OLD, monkeypatch)

    def finish():
        fleet.agents[status.node].report(status.instance_id, state="exited", signal=15, cause="stopped")
        fleet.advance(2)

    return finish


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (held(), held(**OTHER_PROGRAM)),
        (held(onDisconnect="stop"), held(onDisconnect="stop")),
        (held(), held("www")),
    ],
    ids=["new program", "stop", "entry renamed too"],
)
def test_a_job_waits_for_the_one_that_its_apply_has_pruned(fleet, monkeypatch, old, new):
    apply_and_prune(fleet, "one", old)
    finish = stop_slowly(fleet, monkeypatch)
    apply_and_prune(fleet, "two", new)
    assert serving(fleet) == []
    finish()
    assert serving(fleet) == [f"two.primary.{new['jobName']}"]


def test_the_wait_for_a_silent_node_outlasts_another_rename_and_says_what_would_help(fleet):
    apply_and_prune(fleet, "one", held())
    fleet.join("n2", 4)
    fleet.disconnect("n1")
    fleet.advance(120, step=10)
    apply_and_prune(fleet, "two", held())
    apply_and_prune(fleet, "three", held())
    assert fleet.agents["n2"].starts == []
    reason, message = fleet.condition("job/three/primary/web")
    assert reason == "WaitingForJob"
    assert "waiting for one/primary/web to stop" in message
    assert "rmctl node lost n1" in message
    declare_lost(fleet, "n1")
    assert serving(fleet) == ["three.primary.web"]


def test_each_replica_waits_for_its_own_old_job(fleet, monkeypatch):
    fleet.join("n2", 4)
    apply_and_prune(fleet, "one", held(), resiliencePolicy={})
    finish = stop_slowly(fleet, monkeypatch)
    apply_and_prune(fleet, "two", held(), resiliencePolicy={})
    assert serving(fleet) == ["two.backup.web"]
    finish()
    assert serving(fleet) == ["two.backup.web", "two.primary.web"]


@pytest.mark.parametrize(
    ("old", "new", "waits"),
    [
        (held(image="host:5000/app:1"), held(image="host:5000/app:2", env={"V": "2"}), True),
        (held(image="host:5000/app:1"), held(image="host:5000/db:1"), False),
        (held(), held(**OTHER_PROGRAM), False),
        (held(), held("www"), False),
        (held(runToCompletion=True), held(runToCompletion=True), False),
    ],
    ids=["new version", "other image", "other command", "other entry", "submitted again"],
)
def test_after_a_separate_deletion_only_the_same_service_waits(fleet, user, monkeypatch, old, new, waits):
    user.apply("bundle/one", a_bundle(old))
    stop_slowly(fleet, monkeypatch)
    user.delete("bundle/one")
    user.apply("bundle/two", a_bundle(new))
    assert serving(fleet) == ([] if waits else [f"two.primary.{new['jobName']}"])
