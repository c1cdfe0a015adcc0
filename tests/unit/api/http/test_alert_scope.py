"""An alert in the default project covers the fleet, unless it is narrowed or its author is limited."""

from __future__ import annotations

import pytest

from rmctl.api.http.envelope import read
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import writes
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.references import References
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.support.alerted_fleet import ALERT, MINUTE, ON_CALL, AlertedFleet, service

ADMIN, LIMITED = Caller("ana"), Caller("ci", "operator", frozenset({"default"}))


@pytest.fixture
def fleet(tmp_path):
    fleet = AlertedFleet(tmp_path)
    fleet.write(lambda tx: resources.request_deletion(tx, resources.get(tx, ALERT)))
    yield fleet
    fleet.store.close()


def write(fleet, caller=ADMIN, *, verb=writes.apply, project="default", manager="rmctl", **spec):
    """Return the scope of the alert as it is then stored."""
    metadata = {"name": "ops", "project": project}
    manifest = {
        "apiVersion": "rmctl/v1",
        "kind": "alert",
        "metadata": metadata,
        "spec": {"to": [{"mail": ON_CALL}], **spec},
    }
    options = WriteOptions(manager, caller=caller)
    return fleet.store.write(lambda tx: verb(tx, read(manifest), options, References(tx))).resource.spec.scope


@pytest.mark.parametrize(
    ("caller", "expected"), [(ADMIN, ["node/n1 Lost", "production: bundle/site NoCopyRunning"]), (LIMITED, [])]
)
def test_the_manuals_alert_covers_what_its_author_may_see(fleet, caller, expected):
    write(fleet, caller)
    fleet.write(lambda tx: resources.create(tx, Ref("bundle", "site", "production"), service()))
    fleet.run(MINUTE)
    fleet.hung.add("site")
    fleet.switch_off(fleet.node_of("site"))
    fleet.run(3 * MINUTE)
    assert sorted(problem for message in fleet.messages for problem in message.problems) == expected


@pytest.mark.parametrize("narrowing", [{"scope": "project"}, {"selector": "team=shop"}])
def test_the_scope_follows_the_manifest(fleet, narrowing):
    assert [write(fleet), write(fleet, **narrowing), write(fleet)] == ["all", "project", "all"]


def test_an_alert_in_another_project_covers_only_that(fleet):
    assert write(fleet, project="shop") == "project"


def test_an_alert_from_an_earlier_release_is_widened_by_applying_it_again(fleet):
    assert [write(fleet, None), write(fleet)] == ["project", "all"]


def test_a_scope_that_another_manager_has_set_is_kept(fleet):
    assert [write(fleet, manager="kubectl", scope="project"), write(fleet)] == ["project", "project"]


def test_create_and_replace_have_the_same_default(fleet):
    assert [write(fleet, verb=writes.create), write(fleet, verb=writes.replace, repeatHours=1)] == ["all", "all"]
