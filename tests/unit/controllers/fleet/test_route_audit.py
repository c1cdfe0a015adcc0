"""The audit of a restored server says which routes go down, or stay down, when it is resumed."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet import restart_audit
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ref_of
from tests.support.server_restores import back_up, restore_server
from tests.support.traffic_fleet import traffic_fleet


@pytest.fixture
def fleet(tmp_path, clouds):
    """`a` is the only edge node, and `b` runs the app."""
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(2)
        label(fleet, "a")
        fleet.apply("edge/edge", {"nodes": "edge=yes"})
        deploy(fleet)
        back_up(tmp_path)
        yield fleet


def label(fleet, name: str) -> None:
    node = fleet.get(f"node/{name}")
    labels = {**node.labels, "edge": "yes"}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, node.ref), labels=labels))
    fleet.advance(2)


def deploy(fleet, **fields) -> None:
    requirements = {"requiredCapacity": 0.5, "requiredHostPorts": ["8101/tcp"]}
    entry = a_job_entry(node="b", requirements=requirements, routes=[{"host": "app.example.com"}], **fields)
    fleet.apply("bundle/shop", a_bundle(entry))
    fleet.advance(10)


def report_directory(fleet, node: str, job: str) -> None:
    """The fleet's agents have no directories to report when they connect."""
    fleet.write(lambda tx: restart_audit.record_leftovers(tx, node, [("default", ref_of(job).name)]))


def warnings(fleet) -> list[str]:
    findings = fleet.store.write(lambda tx: restart_audit.audit(tx, fleet.facts.strays()))
    return [finding.message for finding in findings if finding.kind == "route"]


def test_an_unchanged_fleet_keeps_its_routes(fleet, tmp_path) -> None:
    restore_server(fleet, tmp_path, resume=False)
    fleet.advance(2)
    assert warnings(fleet) == []


def test_routes_stay_down_without_the_only_edge_node_until_another_is_added(fleet, tmp_path) -> None:
    restore_server(fleet, tmp_path, without=["a"], resume=False)
    assert warnings(fleet) == [
        (
            "no edge node is connected, so resuming does not bring back app.example.com. "
            "If none will return, add one with `rmctl setup SERVER --edge HOST`"
        )
    ]
    label(fleet, "b")
    assert warnings(fleet) == []


@pytest.mark.parametrize(("gone", "effect"), [(["a"], "every route goes down"), ([], "its clients lose every route")])
def test_a_proxy_that_was_added_since_the_backup_is_stopped(fleet, tmp_path, gone, effect) -> None:
    label(fleet, "b")
    assert fleet.get("job/rmctl-edge/primary/b").status.phase == "running"
    restore_server(fleet, tmp_path, without=gone, resume=False)
    assert warnings(fleet) == [
        (
            f"is not an edge node in the backup; resuming stops its proxy, and {effect}. "
            "To prevent that, first run `rmctl label node/b edge=yes`"
        )
    ]


def test_a_labelled_node_whose_proxy_is_not_in_the_backup_restarts_it(fleet, tmp_path) -> None:
    label(fleet, "b")
    restore_server(fleet, tmp_path, without=["a"], resume=False)
    label(fleet, "b")
    assert warnings(fleet) == ["resuming takes app.example.com down until a proxy has restarted"]


def test_a_route_goes_down_with_its_only_job(fleet, tmp_path) -> None:
    deploy(fleet, env={"VERSION": "2"})
    restore_server(fleet, tmp_path, resume=False)
    fleet.advance(2)
    assert warnings(fleet) == ["resuming takes app.example.com down, by stopping every job behind it"]


def test_a_job_that_is_not_in_the_backup_may_have_a_route(fleet, tmp_path) -> None:
    restore_server(fleet, tmp_path, resume=False)
    report_directory(fleet, "b", "job/blog/primary/web")
    (warning,) = warnings(fleet)
    assert warning.startswith("resuming takes down any route to the jobs that are not in the backup")
