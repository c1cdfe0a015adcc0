"""Fields that wait for the next start are listed, and a changed probe is tried on the running instance."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.history import history_document
from rmctl.api.http.write_rules.hooks import hooks_of
from rmctl.resources.instants import rfc3339
from rmctl.resources.model import updated
from rmctl.resources.records.effect import PROBE_FAILED, PROBE_INCONCLUSIVE, Deferred
from rmctl.store import effects, resources
from tests.fixtures.controller_fleets import four_cpu_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle

pytestmark = pytest.mark.slow
SHOP, WEB = "bundle/shop", "job/shop/primary/web"
PROBLEM = "the new readiness probe fails: typo exited with code 1"


def work(probe, **fields):
    return {"command": ["serve"], "readiness": {"exec": [probe]}, **fields}


def shop(probe, **fields):
    return a_bundle({"jobName": "web", **work(probe, **fields)})


@pytest.fixture
def user(fleet):
    fleet.probe_result = Deferred(PROBLEM, 60, PROBE_FAILED)
    user = ApiUser(fleet)
    user.apply(SHOP, shop("check"))
    fleet.advance(60, step=100)
    return user


def pending(fleet):
    return [row[1:] for section in fleet.why(SHOP).details if section.id == "next-start" for row in section.rows]


def open_effects(fleet):
    uid = fleet.get(WEB).uid
    with fleet.store.read() as tx:
        return effects.list_open(tx, uid)


def test_fields_are_listed_until_the_next_start(fleet, user):
    spec = shop("check", stopGraceSeconds=5, exclusive=True)
    for outcome in ("configured", "unchanged"):
        result = user.apply(SHOP, spec)
        assert result.outcome == outcome
        assert result.interrupted.pending == (("shop/primary/web", ["exclusive", "stopGraceSeconds"]),)
    assert pending(fleet) == [("exclusive, stopGraceSeconds", "")]
    fleet.exit(WEB, 1)
    fleet.advance(5)
    assert pending(fleet) == []
    assert user.apply(SHOP, shop("other", env={"V": "2"})).interrupted.pending == ()


@pytest.mark.parametrize("ending", ["undo", "probe passes", "next instance is ready"])
def test_a_failing_probe_warns_and_leaves_the_instance_alone(fleet, user, ending):
    user.apply(SHOP, shop("typo"))
    fleet.restart_server()
    fleet.advance(1)
    assert PROBLEM in fleet.condition(SHOP, "ProbeFailing")[1]
    assert fleet.condition(SHOP)[0] == "AllRunning"
    assert pending(fleet) == [("readiness", PROBLEM)]
    assert len(fleet.agents["n1"].starts) == 1
    if ending == "undo":
        user.undo(SHOP)
    elif ending == "probe passes":
        fleet.probe_result = None
    else:
        fleet.exit(WEB, 1)
    fleet.advance(60, step=30)
    assert fleet.condition(SHOP, "ProbeFailing") is None
    assert open_effects(fleet) == ()


def test_why_offers_the_undo_once_the_job_has_restarted_with_the_broken_probe(fleet, user):
    user.apply(SHOP, shop("typo"))
    fleet.becomes_ready = False
    for _ in range(2):
        fleet.exit(WEB, 1)
        fleet.advance(10, step=5)
        assert fleet.why(WEB).steps[0].startswith("rmctl undo bundle/shop ")
    assert [record.state for record in fleet.get(SHOP).status.versions] == ["failed", "proven"]


@pytest.mark.parametrize(("update", "timeout"), [({}, 600), ({"onFailure": "undo"}, None)])
def test_a_guarded_change_is_undone(fleet, user, update, timeout):
    failure, fleet.probe_result = fleet.probe_result, Deferred("n1 is reconnecting", 5)
    user.apply(SHOP, shop("typo") | {"update": update}, timeout)
    user.settle_guards()
    assert fleet.condition(SHOP)[0] == "RollingOut"
    fleet.probe_result = failure
    fleet.advance(5)
    user.settle_guards()
    assert fleet.get(WEB).spec.readiness.exec == ("check",)
    assert len(fleet.agents["n1"].starts) == 1


@pytest.mark.parametrize("name", ["template/api", "node-service/api"])
def test_other_kinds_list_warn_and_undo_too(fleet, user, name):
    def spec(probe):
        return work(probe) if name == "template/api" else {"pool": "local", "job": work(probe)}

    user.enable_node_services()
    user.apply(name, spec("check"))
    if name == "template/api":
        user.apply("bundle/other", a_bundle({"jobName": "api"}))
    fleet.advance(3)
    assert [job.fields for job in user.apply(name, spec("typo"), 600).interrupted.pending] == [["readiness"]]
    fleet.advance(2)
    assert PROBLEM in fleet.condition(name, "ProbeFailing")[1]
    user.settle_guards()
    fleet.advance(2)
    assert fleet.get(name).document == spec("check")
    assert fleet.condition(name, "ProbeFailing") is None


@pytest.mark.parametrize("change", [{"count": 2}, {"env": {"FIX": "1"}}])
def test_a_later_guarded_change_is_not_blamed(fleet, user, change):
    user.apply(SHOP, shop("typo"))
    user.apply(SHOP, shop("typo", **change), 600)
    user.settle_guards()
    assert fleet.get(SHOP).generation == 3


@pytest.mark.parametrize(
    "result",
    [Deferred("the old probe is failing too", 60, PROBE_INCONCLUSIVE), Deferred("n1 is not connected", 5)],
)
def test_a_trial_without_a_result_fails_nothing(fleet, user, result):
    fleet.probe_result = result
    user.apply(SHOP, shop("typo"), 600)
    fleet.advance(30, step=10)
    user.settle_guards()
    assert fleet.condition(SHOP)[0] == "AllRunning"
    assert pending(fleet) == [("readiness", f"the new probe is untested: {result.reason}")]


def test_a_probe_that_was_changed_before_the_upgrade_is_not_tried(fleet, user):
    user.apply(SHOP, shop("typo"))
    bundle = fleet.get(SHOP)
    fleet.write(lambda tx: resources.replace_status(tx, bundle, updated(bundle.status, versions=None)))
    job = fleet.get(WEB)
    fleet.write(lambda tx: resources.replace_status(tx, job, updated(job.status, probe_trial=None, placed_with=None)))
    fleet.restart_server()
    user.apply(SHOP, shop("typo") | {"priority": 1})
    assert pending(fleet) == [("readiness", "the new probe is untested: it was changed before the server was upgraded")]
    user.apply(SHOP, shop("another typo"))
    assert pending(fleet) == [("readiness", PROBLEM)]


def marked_generations(fleet):
    ref = fleet.get(SHOP).ref
    with fleet.store.read() as tx:
        return [item["generation"] for item in history_document(tx, ref)["items"] if "failure" in item]


def restart_with_typo(fleet, user):
    """Leave the first of two jobs unready, at generation 4."""
    user.apply(SHOP, shop("check", count=2))
    user.apply(SHOP, shop("typo", count=2))
    fleet.becomes_ready = False
    return user.apply(SHOP, shop("typo", count=2) | {"restartedAt": rfc3339(fleet.clock.time)})


def test_a_restart_warns_of_a_failing_probe_and_its_undo_skips_that_probe(fleet, user):
    (warning,) = restart_with_typo(fleet, user).warnings
    assert PROBLEM in warning
    fleet.probe_result = None
    assert user.undo(SHOP)["repeats"] == 2
    assert fleet.get(WEB).spec.readiness.exec == ("check",)
    assert marked_generations(fleet) == [4, 3]


def test_an_undo_skips_a_probe_whose_failure_was_reported_after_the_next_change(fleet, user):
    user.apply(SHOP, shop("check", count=2))
    failure, fleet.probe_result = fleet.probe_result, Deferred("n1 is reconnecting", 5)
    user.apply(SHOP, shop("typo", count=2))
    fleet.becomes_ready = False
    user.apply(SHOP, shop("check", count=2, env={"V": "2"}))
    fleet.probe_result = failure
    fleet.advance(6)
    assert user.undo(SHOP)["repeats"] == 2


def test_restarting_one_job_warns_too(fleet, user):
    user.apply(SHOP, shop("typo"))
    before = fleet.get(WEB)
    fleet.apply(WEB, {"restartedAt": rfc3339(fleet.clock.time)})
    (warning,) = hooks_of("job").warnings(None, before, fleet.get(WEB))
    assert PROBLEM in warning


def test_a_probe_stays_marked_until_it_has_passed(fleet, user):
    user.apply(SHOP, shop("typo"))
    user.apply(SHOP, shop("check", env={"V": "2"}))
    assert user.undo(SHOP)["repeats"] == 1
    fleet.probe_result = Deferred("n1 is reconnecting", 5)
    user.apply(SHOP, shop("typo"), 600)
    user.settle_guards()
    assert marked_generations(fleet) == [5, 2]
    fleet.probe_result = None
    fleet.advance(5)
    user.settle_guards()
    assert marked_generations(fleet) == []
    assert fleet.get(SHOP).generation == 5


@pytest.mark.parametrize("remedy", ["undo", "correct", "remove"])
def test_a_job_that_never_became_ready_gets_the_fixed_probe(fleet, user, remedy):
    restart_with_typo(fleet, user)
    fleet.advance(700, step=100)
    fleet.becomes_ready, fleet.probe_result = True, None
    if remedy == "undo":
        user.undo(SHOP)
    elif remedy == "correct":
        user.apply(SHOP, shop("fixed", count=2))
    else:
        user.apply(SHOP, a_bundle({"jobName": "web", "command": ["serve"], "count": 2}))
    fleet.advance(5)
    assert fleet.condition(SHOP)[0] == "AllRunning"
    assert fleet.condition(SHOP, "ProbeFailing") is None
    assert marked_generations(fleet) == [4, 3]


def test_without_a_passing_trial_the_halt_is_lifted_and_returns_with_advice(fleet, user):
    restart_with_typo(fleet, user)
    fleet.advance(700, step=100)
    fleet.probe_result = Deferred("the new probe is failing too", 600, PROBE_INCONCLUSIVE)
    instance = fleet.get(WEB).status.instance_id
    user.apply(SHOP, shop("fixed", count=2) | {"restartedAt": fleet.get(SHOP).document["restartedAt"]})
    assert fleet.get(SHOP).status.rollout.halt is None
    fleet.advance(700, step=100)
    assert fleet.get(WEB).status.instance_id == instance
    assert fleet.condition(SHOP, "Stalled")[1].count(f"`rmctl restart {WEB}`") == 1


def test_an_instance_that_has_been_ready_is_not_restarted_for_a_probe(fleet, user):
    fleet.agents["n1"].report(fleet.get(WEB).status.instance_id, ready=False)
    fleet.probe_result = None
    user.apply(SHOP, shop("other"))
    assert len(fleet.agents["n1"].starts) == 1
