"""An undo does not let a job run twice, and every write that ends that guarantee says so."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.undo import undo_all
from rmctl.api.http.operations.undo_step import UndoRequest
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from tests.fixtures.controller_fleets import api_user  # noqa: F401
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.api_user import CALLER
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import silence, variants
from tests.support.elastic_fleet import ref_of

pytestmark = pytest.mark.slow
BUNDLE, WEB, TEMPLATE = "bundle/b", "job/b/primary/web", "template/t"
WARNING = (
    "b/primary/web may run twice while a node is lost: "
    "onDisconnect changes from hold to replace, which also applies to running instances"
)


def version(name, on_failure="halt", **fields):
    return a_bundle(a_job_entry(env={"V": name}, **fields), update={"onFailure": on_failure})


def fail(user, rule, how):
    """Release a version that adds the rule, crashes, and is running again."""
    fleet, on_failure = user.fleet, "undo" if how == "onFailure" else "halt"
    user.apply(BUNDLE, version("1", on_failure))
    fleet.becomes_ready = False
    user.apply(BUNDLE, version("2", on_failure, onDisconnect=rule), 600 if how == "--undo-on-failure" else None)
    fleet.exit(WEB, 1)
    fleet.advance(10, step=5)


def warnings_of_undo(fleet):
    requests = [UndoRequest(ref_of(BUNDLE))]
    ((_, written),) = fleet.store.write(lambda tx: undo_all(tx, requests, WriteOptions("rmctl"), CALLER))
    return written.warnings


def count_instances(fleet):
    return sum(instance.alive for agent in fleet.agents.values() for instance in agent.instances.values())


def lose_node(fleet):
    fleet.unheard.add(fleet.get(WEB).status.node)
    fleet.advance(90, step=10)


@variants("how", "undo", "--to", "onFailure", "--undo-on-failure")
def test_an_undo_keeps_hold_while_the_node_is_lost(fleet, user, how):
    fail(user, "hold", how)
    lose_node(fleet)
    if how in ("undo", "--to"):
        assert user.undo(BUNDLE, 1 if how == "--to" else None)["keptFields"] == ["jobs[web].onDisconnect"]
    user.settle_guards()
    assert fleet.get(BUNDLE).document["jobs"] == version("1", onDisconnect="hold")["jobs"]
    assert count_instances(fleet) == 1
    assert WARNING in user.apply(BUNDLE, version("1")).warnings


def test_an_undo_keeps_stop_while_the_node_is_silent(fleet, user):
    fail(user, "stop", "undo")
    node = fleet.get(WEB).status.node
    silence(fleet, node)
    assert (
        "the undo keeps onDisconnect: stop, "
        f"because b/primary/web may still be running on {node}, which is not responding" in warnings_of_undo(fleet)
    )
    assert fleet.get(BUNDLE).document == version("1", onDisconnect="stop")


def test_an_undo_keeps_hold_while_the_node_has_not_connected_since_a_restart_of_the_server(fleet, user):
    fail(user, "hold", "undo")
    node = fleet.get(WEB).status.node
    cut_off = fleet.agents.pop(node)
    fleet.restart_server()
    assert user.undo(BUNDLE)["keptFields"] == ["jobs[web].onDisconnect"]
    fleet.advance(180, step=10)
    assert fleet.get(f"node/{node}").status.phase == "lost"
    assert [instance.alive for instance in cut_off.instances.values()].count(True) == 1
    assert count_instances(fleet) == 0


@variants("undone", TEMPLATE, BUNDLE)
def test_an_undo_keeps_a_rule_that_comes_from_a_template(fleet, user, undone):
    user.apply(TEMPLATE, {"command": ["run"]})
    user.apply(BUNDLE, version("1"))
    user.apply(BUNDLE, version("1", template="t"))
    user.apply(TEMPLATE, {"command": ["run"], "onDisconnect": "hold"})
    lose_node(fleet)
    if undone == TEMPLATE:
        with pytest.raises(Problem, match="would change nothing: the undo keeps onDisconnect: hold"):
            user.undo(undone)
    else:
        user.undo(undone)
    assert fleet.get(WEB).spec.on_disconnect == "hold"
    assert count_instances(fleet) == 1


def test_an_undo_reverts_the_rule_with_a_warning_while_the_node_responds(fleet, user):
    fail(user, "hold", "undo")
    assert WARNING in warnings_of_undo(fleet)
    assert fleet.get(BUNDLE).document == version("1")


def test_an_automatic_undo_records_the_warning(fleet, user):
    fail(user, "hold", "onFailure")
    user.settle_guards()
    assert WARNING in str(fleet.why(BUNDLE))
