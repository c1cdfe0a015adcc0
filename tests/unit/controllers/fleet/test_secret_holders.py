"""Which running jobs hold an old value of a secret, and what restarts them."""

from __future__ import annotations

import pytest

from rmctl.api.http.secret_holders import ROLL_OUT, advise, find_holders, list_held_keys
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.instants import rfc3339
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.db import meta
from tests.support.array_fleet import array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.disruptions import protect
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
        instance.join("n1", vcpu=8)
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
        return list(advise(tx, find_holders(tx, fleet.list("job"))).values())


def commands(fleet):
    return [step.command for step in advice(fleet)]


def restart(fleet, name):
    fleet.apply(name, {"restartedAt": rfc3339(fleet.clock.now())})
    fleet.advance(30)


@pytest.mark.parametrize("fields", [VARIABLE, {"files": {"word": SOURCE}}], ids=["variable", "file"])
def test_a_job_holds_an_old_value_until_it_is_restarted(fleet, fields):
    deploy(fleet, count=2, **fields)
    set_secret(fleet, "a")
    assert holders(fleet) == {}
    set_secret(fleet, "b")
    restart(fleet, WEB)
    assert holders(fleet) == {WEB_2: True}
    (section,) = (section for section in fleet.why(WEB_2).sections if section.id == "old-secrets")
    assert section.rows == (
        (WEB_2, "holds an old value of secret db: word"),
        "To restart every service of bundle/shop, whether or not it uses the secret: rmctl restart bundle/shop",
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
    assert holders(fleet) == {WEB: True}


def follow_advice(fleet, bundle="bundle/shop"):
    assert commands(fleet) == [f"rmctl restart {bundle}"]
    restart(fleet, bundle)


def test_the_advised_restart_spares_a_protected_job(fleet):
    deploy(fleet, count=3, **VARIABLE)
    protect(fleet, WEB)
    set_secret(fleet, "b")
    follow_advice(fleet)
    assert holders(fleet) == {WEB: True}
    assert fleet.get(WEB).status.phase == "running"


def test_the_advised_restart_spares_the_last_ready_job_while_its_peers_node_is_silent(fleet):
    fleet.join("n2", vcpu=8)
    deploy(fleet, count=2, **VARIABLE)
    fleet.disconnect(fleet.get(WEB_2).status.node)
    fleet.advance(17, step=10)
    set_secret(fleet, "b")
    follow_advice(fleet)
    assert holders(fleet) == {WEB: True, WEB_2: True}
    assert is_serving(fleet.get(WEB))


def test_the_advised_restart_gives_a_wrong_value_to_only_one_job(fleet):
    deploy(fleet, count=2, **VARIABLE)
    set_secret(fleet, "wrong")
    fleet.becomes_ready = False
    follow_advice(fleet)
    fleet.advance(900, step=60)
    assert holders(fleet) == {WEB_2: True}
    assert is_serving(fleet.get(WEB_2))
    assert commands(fleet) == ["rmctl why bundle/shop"]


@pytest.mark.parametrize("is_wrong", [False, True])
@pytest.mark.parametrize("active", ["primary", "backup"])
def test_the_advised_restart_spares_the_active_replica_until_the_standby_is_ready(fleet, active, is_wrong):
    fleet.join("n2", vcpu=8)
    entries = a_job_entry("web", **VARIABLE), a_job_entry("db")
    fleet.apply("bundle/tv", a_bundle(*entries, resiliencePolicy={"sameNode": "forbid"}, failover={}))
    fleet.advance(30)
    switch(fleet, active)
    set_secret(fleet, "b")
    fleet.becomes_ready = not is_wrong
    follow_advice(fleet, "bundle/tv")
    fleet.advance(60, step=5)
    assert list(holders(fleet)) == ([f"job/tv/{active}/web"] if is_wrong else [])
    assert is_serving(fleet.get(f"job/tv/{active}/web"))


def test_no_restart_is_advised_while_a_job_with_the_current_value_is_not_ready(fleet):
    deploy(fleet, count=2, **VARIABLE)
    set_secret(fleet, "b")
    fleet.becomes_ready = False
    restart(fleet, WEB)
    assert commands(fleet) == [f"rmctl why {WEB}"]


@pytest.mark.parametrize("update", [{"minReadySeconds": 60}, {"canary": 1}], ids=["rolling", "paused"])
def test_no_restart_is_advised_during_a_rollout(fleet, update):
    deploy(fleet, count=3, **VARIABLE)
    fleet.apply("bundle/shop", a_bundle(a_job_entry(count=3, env={"VERSION": "2"}, **VARIABLE), update=update))
    fleet.advance(30)
    set_secret(fleet, "b")
    assert commands(fleet) == ["rmctl why bundle/shop"]


def test_no_restart_is_advised_that_would_end_a_stopped_job(fleet):
    deploy(fleet, count=2, **VARIABLE)
    fleet.apply(WEB, {"active": False})
    set_secret(fleet, "b")
    assert advice(fleet) == [f"A restart of bundle/shop would end {WEB}, which is stopped but still running"]


def test_no_restart_is_advised_that_would_skip_a_canary(fleet):
    fleet.apply("bundle/shop", a_bundle(a_job_entry(count=3, **VARIABLE), update={"canary": 1}))
    set_secret(fleet, "b")
    (step,) = advice(fleet)
    assert step == (
        "A restart of bundle/shop would skip its canary. Instead, set the earlier value again, so that an undo can "
        "return to it. Then store the new one under a new key or secret name, and apply a manifest that refers to it"
    )


@pytest.mark.parametrize("is_batch", [False, True], ids=["completed", "running"])
def test_no_restart_is_advised_that_would_repeat_a_run(fleet, is_batch):
    once = "job/shop/primary/once"
    deploy(fleet, a_job_entry("once", runToCompletion=is_batch), **VARIABLE)
    if not is_batch:
        fleet.exit(once, 0)
    set_secret(fleet, "b")
    assert advice(fleet) == [f"A restart of bundle/shop would include {once}, which is not a service. {ROLL_OUT}"]


@pytest.mark.parametrize("fields", [{"runToCompletion": True}, {"tasks": {"total": 1}}], ids=["run", "array"])
def test_batch_work_keeps_its_value(fleet, fields):
    fleet.hold_tasks()
    deploy(fleet, a_job_entry("db"), **fields, **VARIABLE)
    set_secret(fleet, "b")
    assert advice(fleet) == ["The jobs of bundle/shop keep the old value until their processes end"]
