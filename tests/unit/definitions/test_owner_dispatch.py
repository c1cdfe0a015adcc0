"""A ready key of a custom kind is claimed without waiting for the dispatcher's next poll."""

from __future__ import annotations

import pytest

from rmctl.api.http.owners.write_path import ApiWritePath
from rmctl.controllers.definitions.server.reconciler import DefinitionReconciler
from rmctl.controllers.manager import Manager
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime import worker_pool
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.resources.status.health import health_of
from rmctl.store import resources
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.store import Store
from rmctl.testing import ThreadRunners
from tests.support.owners import an_app
from tests.support.waiting import until


@pytest.fixture
def store(tmp_path, monkeypatch):
    """The components start in the same order as in a server."""
    monkeypatch.setattr(worker_pool, "POLL_SECONDS", 3600)
    environment = Threads()
    store = Store.open(tmp_path, environment, WATCHES, synchronous="OFF")
    runners = ThreadRunners(an_app(), environment)
    write_path = ApiWritePath(store, SecretFiles(tmp_path, environment.token))
    reconciler = DefinitionReconciler(store, environment, runners, runners, write_path=write_path)
    manager = Manager(store, environment, {controller.kind: controller for controller in CONTROLLERS}, [])
    reconciler.start()
    manager.start()
    yield store
    reconciler.stop()
    manager.stop()
    store.close()


def converge(store, specs):
    def reasons():
        with store.read() as tx:
            return {health_of(app).reason for app in resources.list_all(tx, "app")}

    store.write(lambda tx: [resources.create(tx, Ref("app", name, "default"), spec) for name, spec in specs.items()])
    until(reasons, lambda seen: seen == {"ChildrenReady"})


def test_a_built_in_controller_wakes_an_owner(store):
    for name in "ab":
        converge(store, {name: {"own": {f"template/{name}": {}}}})


def test_a_backlog_beyond_its_kinds_quota_keeps_moving(store):
    converge(store, {f"a{number}": {"prune": ["bundle"]} for number in range(20)})
