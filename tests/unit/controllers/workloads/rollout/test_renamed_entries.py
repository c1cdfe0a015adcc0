"""A renamed entry's new version pauses after its canaries, like that of any other entry."""

from __future__ import annotations

import pytest

from rmctl.controllers.workloads.disruption.policy import is_serving
from tests.fixtures.controller_fleets import api_user, one_node_fleet  # noqa: F401
from tests.support.bundle_writes import set_ready
from tests.support.canary_bundle import BUNDLE, SMALL, WEB, entry, fail, pause, site

APP = "job/ca/primary/app"
CANARY = ["new", "good", "good"]


def versions(fleet, name="app"):
    """The configuration file of each of the entry's serving jobs, in the order of the jobs' names."""
    latest = {start.job: start.files[0].text for agent in fleet.agents.values() for start in agent.starts}
    return [latest[job.name] for job in fleet.list("job") if job.spec.entry == name and is_serving(job)]


def is_paused(fleet):
    return fleet.get(BUNDLE).status.rollout.is_paused


@pytest.mark.parametrize("fields", [{}, {"onDisconnect": "hold"}], ids=["replace", "hold"])
def test_only_the_canary_gets_the_new_version_until_the_promotion(fleet, user, fields):
    user.apply(BUNDLE, site(entry("good", **fields)))
    result = user.apply(BUNDLE, site(entry("new", name="app", **fields)))
    fleet.advance(2)
    assert (versions(fleet), is_paused(fleet)) == (CANARY, True)
    assert fleet.get(f"{APP}-2").spec.owner_generation == 1
    assert result.warnings == (
        "ca/primary/app-2 and 1 more job will get the last good version of web until the canary is promoted",
    )
    user.scale(BUNDLE, "app", 4)
    assert versions(fleet) == [*CANARY, "good"]
    user.promote(BUNDLE)
    fleet.advance(2)
    assert (versions(fleet), len(fleet.list("job"))) == (["new"] * 4, 4)


def test_an_entry_that_takes_over_a_route_shares_its_traffic_with_the_old_version(fleet, user):
    def routed(ports):
        return {"requirements": {"requiredHostPorts": [ports]}, "routes": [{"host": "shop.test", "tls": False}]}

    def backends():
        return [place.job.removeprefix("ca/primary/") for place in fleet.get("route/shop.test").spec.backends]

    def listen(name):
        job = fleet.get(name)
        fleet.agents[job.status.node].report(job.status.instance_id, ports=job.spec.requirements.host_ports)
        set_ready(fleet, name)

    fleet.becomes_ready = False
    user.apply(BUNDLE, site(entry("good", 2, **routed("8101+/tcp"))))
    listen(WEB)
    listen(f"{WEB}-2")
    fleet.join("b")
    user.apply(BUNDLE, site(entry("new", 2, "app", command=["other"], **routed("8201+/tcp"))))
    listen(APP)
    assert backends() == ["app", "web", "web-2"]
    listen(f"{APP}-2")
    assert backends() == ["app", "app-2"]
    assert (versions(fleet), is_paused(fleet)) == (["new", "good"], True)


def test_a_rename_during_the_pause_does_not_end_it(fleet, user):
    pause(user)
    user.apply(BUNDLE, site(entry("new", name="app")))
    assert (versions(fleet), is_paused(fleet)) == (CANARY, True)


def test_the_canary_is_in_the_backup_replica(fleet, user):
    replicas = {"resiliencePolicy": {"sameNode": "allow"}}
    user.apply(BUNDLE, site(entry("good", 1), **replicas))
    user.apply(BUNDLE, site(entry("new", 1, "app"), **replicas))
    assert (versions(fleet), is_paused(fleet)) == (["new", "good"], True)


def test_the_old_version_includes_the_template_that_had_the_old_name(fleet, user):
    user.apply("template/web", {"command": ["serve"], "files": {"conf": "good"}})
    user.apply(BUNDLE, site({"jobName": "web", "count": 3, "requirements": SMALL}))
    renamed = {"jobName": "app", "template": "web", "files": {"conf": "new"}}
    user.apply(BUNDLE, site({**renamed, "count": 3, "requirements": SMALL}))
    assert (versions(fleet), is_paused(fleet)) == (CANARY, True)


def test_a_renamed_entry_gets_the_old_ports_and_a_dependent_waits_for_the_promotion(fleet, user):
    def shop(version, name):
        ports = {"requiredHostPorts": ["8101+/tcp"]}
        return site(entry(version, 3, name, requirements=ports), entry(version, 1, "front", after={name: "ready"}))

    user.apply(BUNDLE, shop("good", "web"))
    user.apply(BUNDLE, shop("new", "app"))
    fleet.advance(10, step=2)
    assert (versions(fleet), versions(fleet, "front"), is_paused(fleet)) == (CANARY, ["good"], True)
    user.promote(BUNDLE)
    fleet.advance(4, step=2)
    assert (versions(fleet), versions(fleet, "front")) == (["new"] * 3, ["new"])


def test_an_undo_of_a_failed_canary_reinstates_the_old_jobs(fleet, user):
    user.apply(BUNDLE, site(entry("good")))
    before = [job.status.instance_id for job in fleet.list("job")]
    fail(user, BUNDLE, site(entry("new", name="app")), APP)
    assert [start.files[0].text for start in fleet.agents["a"].starts].count("new") == 1
    user.undo(BUNDLE)
    assert [job.status.instance_id for job in fleet.list("job")] == before


def test_neither_a_plain_rename_nor_an_undo_pauses(fleet, user):
    user.apply(BUNDLE, site(entry("good")))
    assert user.apply(BUNDLE, site(entry("good", name="app"))).warnings == ()
    assert (versions(fleet), len(fleet.list("job"))) == (["good"] * 3, 3)
    user.apply(BUNDLE, site(entry("new", name="api")))
    user.promote(BUNDLE)
    fleet.advance(2)
    user.undo(BUNDLE)
    assert (versions(fleet), len(fleet.list("job"))) == (["good"] * 3, 3)


@pytest.mark.parametrize(
    ("old", "new"),
    [({}, {"command": ["other"]}), ({"env": {"A": "${job.web.address}"}}, {"env": {"A": "${job.app.address}"}})],
    ids=["another program", "needs the old name"],
)
def test_an_entry_that_cannot_get_the_old_version_starts_with_a_warning(fleet, user, old, new):
    user.apply(BUNDLE, site(entry("good", **old)))
    result = user.apply(BUNDLE, site(entry("new", name="app", **new)))
    warning = (
        "ca/primary/app and 2 more jobs will start without a canary pause, because app is a new entry. "
        "If it replaces web, rename that in one apply, and change it in another"
    )
    assert result.warnings == (warning,)
    assert versions(fleet) == ["new"] * 3
