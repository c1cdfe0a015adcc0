"""Which running jobs hold an old value of a secret, and what restarts them."""

from __future__ import annotations

import pytest

from rmctl.api.http.secret_holders import advise, find_holders, list_held_keys
from rmctl.controllers.fleet import drains
from rmctl.resources.instants import rfc3339
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.db import meta
from tests.support.array_fleet import array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.disruptions import protect
from tests.support.elastic_fleet import DRIVERS, Driver, ref_of
from tests.support.failover_bundle import switch

KEY = ("default", "db", "word")
SOURCE = {"secret": "db", "key": "word"}
VARIABLE = {"secretEnv": {"WORD": SOURCE}}
RELOADED = SOURCE | {"reload": True, "mask": False}
WEB, WEB_2 = "job/shop/primary/web", "job/shop/primary/web-2"


@pytest.fixture
def fleet(tmp_path, clouds):
    with array_fleet(tmp_path, clouds) as instance:
        instance.apply("pool/local", a_pool())
        instance.join("n1", vcpu=8, drivers=(*DRIVERS, Driver("traffic")))
        set_secret(instance, "a")
        yield instance


def set_secret(fleet, value):
    fleet.advance(1)
    fleet.secrets[KEY] = value
    fleet.write(lambda tx: secrets.put(tx, *KEY, f"digest-{value}"))
    fleet.advance(1)


def delete_secret(fleet):
    def write(tx):
        secrets.remove(tx, *KEY[:2], held=list_held_keys(tx, resources.list_all(tx, "job"), "db"))

    del fleet.secrets[KEY]
    fleet.write(write)


def deploy(fleet, *others, **fields):
    fleet.apply("bundle/shop", a_bundle(jobs=[a_job_entry("web", **fields), *others]))
    fleet.advance(3)


def holders(fleet):
    """Map each holder to whether it certainly has an old value."""
    with fleet.store.read() as tx:
        return {str(holder.job.ref): holder.is_certain for holder in find_holders(tx, fleet.list("job"))}


def advice(fleet):
    with fleet.store.read() as tx:
        return advise(tx, find_holders(tx, fleet.list("job")))


def commands(fleet):
    return [text.rpartition(": ")[2] for text in advice(fleet)]


def restart(fleet, name):
    fleet.apply(name, {"restartedAt": rfc3339(fleet.clock.now())})
    fleet.advance(30)


@pytest.mark.parametrize("fields", [VARIABLE, {"files": {"word": SOURCE}}], ids=["variable", "file"])
def test_a_job_holds_an_old_value_until_it_is_restarted(fleet, fields):
    deploy(fleet, count=2, **fields)
    set_secret(fleet, "a")
    assert holders(fleet) == {}
    set_secret(fleet, "b")
    assert advice(fleet) == ["To restart the jobs of bundle/shop: rmctl restart bundle/shop"]
    restart(fleet, WEB)
    assert holders(fleet) == {WEB_2: True}
    (section,) = (section for section in fleet.why(WEB_2).sections if section.id == "old-secrets")
    assert section.rows == (
        (WEB_2, "holds an old value of secret db, key word"),
        f"To restart {WEB_2}: rmctl restart {WEB_2}",
    )
    set_secret(fleet, "a")
    assert holders(fleet) == {WEB: True}
    restart(fleet, "bundle/shop")
    assert holders(fleet) == {}


def test_a_reloaded_file_is_old_until_it_is_written_but_a_variable_stays_old(fleet):
    def deploy_revision(revision):
        fields = {"files": {"word": RELOADED | {"revision": revision}}, "reloadSignal": "HUP"}
        deploy(fleet, a_job_entry("both", **fields, **VARIABLE), **fields)

    deploy_revision("1")
    set_secret(fleet, "b")
    assert holders(fleet) == {"job/shop/primary/both": True, WEB: True}
    deploy_revision("2")
    fleet.advance(30)
    assert holders(fleet) == {"job/shop/primary/both": True}


@pytest.mark.parametrize(("value", "expected"), [("a", {}), ("b", {WEB: True})])
def test_a_secret_that_is_deleted_and_set_again_is_compared_with_the_held_value(fleet, value, expected):
    deploy(fleet, **VARIABLE)
    delete_secret(fleet)
    assert holders(fleet) == {}
    set_secret(fleet, value)
    assert holders(fleet) == expected


def test_a_secret_that_no_job_holds_leaves_nothing_behind(fleet):
    set_secret(fleet, "b")
    delete_secret(fleet)
    with fleet.store.read() as tx:
        assert meta.list_by_prefix(tx, "secret") == {}


def test_a_value_that_an_earlier_release_replaced_is_unknown(fleet):
    deploy(fleet, **VARIABLE)
    fleet.write(lambda tx: meta.put(tx, "secret/default/db/word", {"digest": "digest-a", "at": tx.now}))
    assert holders(fleet) == {WEB: False}
    assert "old-secrets" not in [section.id for section in fleet.why(WEB).sections]


def test_a_job_stays_marked_when_its_value_has_left_the_history(fleet, monkeypatch):
    monkeypatch.setattr(secrets, "MAX_HISTORY", 2)
    deploy(fleet, **VARIABLE)
    for value in "bcde":
        set_secret(fleet, value)
    assert holders(fleet) == {WEB: True}


def test_a_protected_job_holds_a_secret_that_its_new_spec_no_longer_names(fleet):
    deploy(fleet, **VARIABLE)
    protect(fleet, WEB)
    deploy(fleet)
    set_secret(fleet, "b")
    until = rfc3339(fleet.get(WEB).status.protection.until)
    assert advice(fleet) == [f"{WEB} is protected until {until}. To restart it regardless: rmctl restart {WEB}"]


def test_the_advice_restarts_no_other_job_and_interrupts_no_run(fleet):
    others = (
        a_job_entry("db"),
        a_job_entry("once", runToCompletion=True, **VARIABLE),
        a_job_entry("idle", **VARIABLE),
        a_job_entry("tasks", tasks={"total": 1}, **VARIABLE),
    )
    fleet.hold_tasks()
    deploy(fleet, *others, count=2, **VARIABLE)
    idle = "shop/primary/idle"
    fleet.apply(f"job/{idle}", {"active": False})
    set_secret(fleet, "b")
    assert advice(fleet) == [
        f"job/{idle} is stopped, and keeps its value until its process exits. To end it now: rmctl stop {idle} --now",
        "job/shop/primary/once keeps its value until this run ends",
        "job/shop/primary/tasks gives new tasks the current value; running tasks keep theirs until they end",
        f"To try the value on one job of bundle/shop first: rmctl restart {WEB}",
    ]


@pytest.mark.parametrize("is_protected", [False, True])
def test_no_restart_is_advised_while_a_job_with_the_current_value_is_not_ready(fleet, is_protected):
    deploy(fleet, count=2, **VARIABLE)
    if is_protected:
        protect(fleet, "bundle/shop")
    set_secret(fleet, "b")
    fleet.becomes_ready = False
    restart(fleet, WEB)
    risk = f"{WEB} starts with the current value and is not ready, so a restart may break the others"
    assert advice(fleet) == [f"{risk}. Check it first: rmctl why {WEB}"]


@pytest.mark.parametrize("outage", ["silent node", "failed probe"])
def test_the_last_ready_job_is_not_to_be_restarted(fleet, outage):
    fleet.join("n2", vcpu=8)
    deploy(fleet, a_job_entry("db"), count=2, **VARIABLE)
    peer = fleet.get(WEB_2).status
    if outage == "silent node":
        fleet.disconnect(peer.node)
    else:
        fleet.agents[peer.node].report(peer.instance_id, ready=False)
    fleet.advance(17, step=10)
    set_secret(fleet, "b")
    last = f"{WEB} has no available peer. Check {WEB_2} first: rmctl why {WEB_2}"
    if outage == "silent node":
        assert advice(fleet) == [f"{WEB_2} is on {peer.node}, which is not responding", last]
    else:
        assert advice(fleet) == [last, f"To restart {WEB_2}: rmctl restart {WEB_2}"]


def test_a_peer_that_is_being_moved_does_not_count_as_available(fleet):
    fleet.join("n2", vcpu=8)
    deploy(fleet, a_job_entry("db"), count=2, migrationStrategy="overlap", **VARIABLE)
    set_secret(fleet, "b")
    fleet.becomes_ready = False
    fleet.write(lambda tx: drains.request(tx, resources.get(tx, ref_of(WEB_2)).status.node, {}))
    fleet.advance(2)
    assert advice(fleet)[0].startswith(f"{WEB} has no available peer")


def deploy_with_standby(fleet, *others, active="primary", **fields):
    fleet.join("n2", vcpu=8, drivers=(*DRIVERS, Driver("traffic")))
    fields |= {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {}}
    fleet.apply("bundle/tv", a_bundle(jobs=[a_job_entry("web", **VARIABLE), *others], **fields))
    fleet.advance(30)
    switch(fleet, active)
    set_secret(fleet, "b")


@pytest.mark.parametrize("update", [{}, {"canary": 1}], ids=["rolling", "canary"])
@pytest.mark.parametrize(("active", "standby"), [("primary", "backup"), ("backup", "primary")])
def test_the_active_replica_is_restarted_only_after_a_switch(fleet, active, standby, update):
    deploy_with_standby(fleet, a_job_entry("db"), active=active, update=update)
    assert commands(fleet) == [f"rmctl restart job/tv/{standby}/web"]
    restart(fleet, f"job/tv/{standby}/web")
    assert commands(fleet) == [f"rmctl switch tv --to {standby}"]
    switch(fleet, standby)
    fleet.advance(3)
    assert commands(fleet) == [f"rmctl restart job/tv/{active}/web"]


def test_no_switch_to_a_standby_on_a_silent_node_is_advised(fleet):
    deploy_with_standby(fleet, a_job_entry("db"))
    restart(fleet, "job/tv/backup/web")
    fleet.disconnect(fleet.get("job/tv/backup/web").status.node)
    fleet.advance(17, step=10)
    assert commands(fleet) == ["rmctl why job/tv/backup/web"]


def test_no_switch_away_from_a_protected_job_is_advised(fleet):
    deploy_with_standby(fleet, a_job_entry("db"))
    protect(fleet, "job/tv/primary/db")
    restart(fleet, "job/tv/backup/web")
    assert commands(fleet) == ["rmctl why job/tv/primary/db"]


@pytest.mark.parametrize("protected", ["bundle/tv", "job/tv/primary/web"])
def test_a_protected_active_job_is_neither_to_be_restarted_nor_switched(fleet, protected):
    deploy_with_standby(fleet)
    protect(fleet, protected)
    assert commands(fleet) == ["rmctl restart job/tv/backup/web"]
    restart(fleet, "job/tv/backup/web")
    assert commands(fleet) == ["rmctl why job/tv/primary/web"]
    assert "is protected until" in advice(fleet)[0]


def test_protected_jobs_come_last_and_one_at_a_time(fleet):
    deploy(fleet, count=3, **VARIABLE)
    protect(fleet, WEB)
    protect(fleet, WEB_2)
    set_secret(fleet, "b")
    for job, later in ((f"{WEB}-3", [WEB, WEB_2]), (WEB, [WEB_2]), (WEB_2, [])):
        *notes, step = advice(fleet)
        assert [note.split()[0] for note in notes if note.endswith("so it comes later")] == later
        assert step.endswith(f": rmctl restart {job}")
        assert ("is protected" in step) == (job in (WEB, WEB_2))
        restart(fleet, job)


def test_no_switch_to_a_canary_is_advised(fleet):
    fields = {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {}, "update": {"canary": 1}}
    deploy_with_standby(fleet, **fields)
    fleet.apply("bundle/tv", a_bundle(jobs=[a_job_entry("web", env={"VERSION": "2"}, **VARIABLE)], **fields))
    fleet.advance(30)
    set_secret(fleet, "c")
    assert advice(fleet) == ["To try the value on one job of bundle/tv first: rmctl restart job/tv/backup/web"]
    restart(fleet, "job/tv/backup/web")
    wait = "a switch should wait until the rollout of bundle/tv is complete or undone"
    assert advice(fleet) == [f"job/tv/primary/web is in the active replica, and {wait}"]


def test_no_switch_is_advised_that_would_restart_a_protected_client(fleet):
    deploy_with_standby(fleet, a_job_entry("db"))
    deploy(fleet, env={"DB": "${job.tv/db.address}"})
    protect(fleet, WEB)
    restart(fleet, "job/tv/backup/web")
    assert commands(fleet) == [f"rmctl why {WEB}"]


def test_a_bundle_with_a_standby_is_restarted_as_a_whole_if_every_job_holds_the_value(fleet):
    deploy_with_standby(fleet)
    assert commands(fleet) == ["rmctl restart bundle/tv"]


def test_a_bundle_with_a_route_is_restarted_as_a_whole(fleet):
    ports = {"requiredCapacity": 0.1, "requiredHostPorts": ["8000+/tcp"]}
    deploy(fleet, count=2, routes=[{"host": "a.example.com", "tls": False}], requirements=ports, **VARIABLE)
    set_secret(fleet, "b")
    assert advice(fleet) == ["To restart the jobs of bundle/shop: rmctl restart bundle/shop"]


def deploy_with_canary(fleet, revision):
    entry = a_job_entry("web", count=3, secretEnv={"WORD": SOURCE | {"revision": revision}})
    fleet.apply("bundle/shop", a_bundle(entry, update={"canary": 1}))
    fleet.advance(30)


def test_a_bundle_with_a_canary_tries_the_value_on_one_job_first(fleet):
    deploy_with_canary(fleet, "1")
    set_secret(fleet, "b")
    risk = "A restart of bundle/shop would skip its canary"
    assert advice(fleet) == [f"{risk}. To try the value on one job first: rmctl restart {WEB}"]
    restart(fleet, WEB)
    rest = f"rmctl restart {WEB_2} && rmctl restart {WEB}-3"
    assert advice(fleet) == [f"To restart them in bundle/shop, one at a time: {rest}"]


def test_a_promotion_is_advised_only_while_the_canary_has_the_current_value(fleet):
    deploy_with_canary(fleet, "1")
    set_secret(fleet, "b")
    deploy_with_canary(fleet, "2")
    state = f"bundle/shop is paused after its canary, and {WEB} has the current value"
    assert advice(fleet) == [f"{state}. If it works: rmctl promote bundle/shop"]
    set_secret(fleet, "c")
    assert commands(fleet) == [f"rmctl restart {WEB}"]
