"""An active backup replica that is removed from the spec keeps serving until the primary has passed."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.switching import request_switch
from rmctl.controllers.fleet import drains
from rmctl.resources.kinds.failover import SwitchRequest
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import active_role, has_stop, variants
from tests.support.elastic_fleet import ref_of

pytestmark = pytest.mark.slow
BUNDLE, PRIMARY, BACKUP = "bundle/b", "job/b/primary/web", "job/b/backup/web"


def version(name, **spec):
    return a_bundle(a_job_entry(env={"V": name}), a_job_entry("db"), **spec)


def remove_backup(fleet, name, **update):
    """Return the backup's jobs. Only `web` has a new version."""
    user = ApiUser(fleet)
    user.apply(BUNDLE, version("1", resiliencePolicy={"sameNode": "forbid"}, failover={"afterSeconds": 60}))
    fleet.write(lambda tx: request_switch(tx, ref_of(BUNDLE), SwitchRequest(role="backup")))
    backup = [job for job in fleet.list("job") if job.spec.role == "backup"]
    user.apply(BUNDLE, version(name, update={"minReadySeconds": 10, **update}))
    return backup


def test_the_whole_backup_serves_through_a_failed_release(fleet):
    backup = remove_backup(fleet, "bad")
    fleet.becomes_ready = False
    fleet.exit(PRIMARY, 1)
    fleet.set_ready(BACKUP, ready=False)
    fleet.set_ready(BACKUP, ready=True)
    fleet.advance(20, step=5)
    assert active_role(fleet, BUNDLE) == ("backup", "Requested")
    assert [has_stop(fleet, job) for job in backup] == [False, False]
    fleet.becomes_ready = True
    ApiUser(fleet).apply(BUNDLE, version("fixed", update={"minReadySeconds": 10}))
    assert active_role(fleet, BUNDLE) == ("backup", "Requested")
    fleet.advance(15, step=5)
    assert active_role(fleet, BUNDLE) == ("primary", "Removed")
    assert [has_stop(fleet, job) for job in backup] == [True, True]


@variants("fault", "exit", "drain")
def test_a_fit_primary_takes_over_early_from_a_backup_that_stops_serving(fleet, fault):
    remove_backup(fleet, "2", minReadySeconds=600)
    assert active_role(fleet, BUNDLE) == ("backup", "Requested")
    if fault == "exit":
        fleet.exit(BACKUP, 1)
    else:
        node = fleet.get(BACKUP).status.node
        fleet.write(lambda tx: drains.request(tx, node, {}))
    fleet.advance(10, step=2)
    assert active_role(fleet, BUNDLE) == ("primary", "Removed")


@variants(("name", "update"), ("1", {}), ("2", {"strategy": "allAtOnce"}))
def test_a_backup_that_is_not_kept_yields_immediately(fleet, name, update):
    remove_backup(fleet, name, **update)
    assert active_role(fleet, BUNDLE) == ("primary", "Removed")
    assert fleet.get(BACKUP) is None
