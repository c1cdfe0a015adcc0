"""A schema 0012 data directory from `make_full_store.sh` upgrades without data loss or job restarts."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.manager import Manager
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.resources.names import Ref
from rmctl.resources.registry import BUILT_IN
from rmctl.store import diagnosis, effects, nodes, queue, resources
from rmctl.store.auth import api_tokens, secrets
from rmctl.store.capacity import capacity_audit
from rmctl.store.cluster.postgres.restore import restore
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import integrity
from rmctl.store.maintenance.shadowing_kinds import rename_shadowing_kinds
from rmctl.store.specs import generations, texts
from rmctl.store.store import Store
from tests.support import postgres
from tests.support.fake_environment import FakeClock
from tests.support.released_data import forgetting_kinds, unpack
from tests.support.stores import ON_POSTGRES
from tests.support.waiting import until

SITE = Ref("bundle", "site", "default")


class Upgraded:
    """`rows` and `counts` hold the state before the upgrade. The clock is set to the time of the last change."""

    def __init__(self, directory: Path) -> None:
        self.directory = unpack("schema-0012", directory)
        with closing(sqlite3.connect(directory / "state.db")) as database:
            self.rows = database.execute("SELECT kind, project, name, uid, generation, spec FROM resources").fetchall()
            tables = [name for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
            self.counts = {name: database.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for name in tables}
            self.clock = FakeClock(database.execute("SELECT max(at) FROM changes").fetchone()[0])
        self.store = Store.open(directory, self.clock, WATCHES, synchronous="OFF")
        self.store.write(rename_shadowing_kinds)

    def move_to_postgres(self, directory: Path) -> None:
        """Restore the released database into PostgreSQL, and use that from now on."""
        self.store.close()
        url, released = postgres.shared().create(), unpack("schema-0012", directory / "released") / "state.db"
        restore(released, url, directory, by="test", now=self.clock.time)
        self.store = postgres.open_store(url, directory, self.clock)
        self.store.write(rename_shadowing_kinds)

    def reconcile_everything(self) -> None:
        """Reconciles with all agents connected. Effects are recorded, but no driver applies them."""
        manager = Manager(self.store, self.clock, {controller.kind: controller for controller in CONTROLLERS}, [])
        manager.start()
        try:
            self.store.write(_connect_and_enqueue)
            until(lambda: self.store.write(lambda tx: (queue.next_due(tx) or float("inf")) > tx.now))
        finally:
            manager.stop()

    def jobs(self) -> dict[Ref, tuple[Any, ...]]:
        """Returns, for each job, everything that a restart or a migration would change."""
        with self.store.read() as tx:
            return {
                job.ref: (
                    *(job.uid, job.generation, job.status.phase, job.status.node, job.status.instance_id),
                    [effect.key for effect in effects.list_of(tx, job.uid)],
                )
                for job in resources.list_all(tx, "job")
            }


def _connect_and_enqueue(tx: Tx) -> None:
    for facts in nodes.all_facts(tx):
        nodes.set_connected(tx, facts.node, True)
        nodes.heartbeat(tx, facts.node)
    for kind in BUILT_IN:
        for resource in resources.list_all(tx, kind):
            queue.enqueue(tx, resource.ref)


@pytest.fixture
def upgraded(tmp_path: Path) -> Iterator[Upgraded]:
    opened = Upgraded(tmp_path / "data")
    with forgetting_kinds():
        yield opened
    opened.store.close()


def test_every_resource_and_record_survives_the_upgrade(upgraded: Upgraded) -> None:
    upgraded.store.write(_connect_and_enqueue)
    with upgraded.store.read() as tx:
        stored = [resource for kind in resources.stored_kinds(tx) for resource in resources.list_all(tx, kind)]
        assert {resource.ref: (resource.uid, resource.generation, resource.document) for resource in stored} == {
            Ref(kind, name, project): (uid, generation, json.loads(spec))
            for kind, project, name, uid, generation, spec in upgraded.rows
        }
        assert {resource.ref.kind for resource in stored} == {
            *("pool", "node", "drain", "migration", "reservation", "bundle", "node-service", "job"),
            *("template", "schedule", "webhook", "alert", "note"),
        }
        rows = diagnosis.content(tx)["rows"]
        assert {table: count for table, count in rows.items() if count < upgraded.counts.get(table, 0)} == {}
        assert (integrity.verify(tx), capacity_audit.audit(tx)) == ((), ())


def test_secrets_tokens_files_and_history_are_usable(upgraded: Upgraded) -> None:
    values = secrets.SecretFiles(upgraded.directory / "secrets", upgraded.clock.token)
    with upgraded.store.read() as tx:
        assert {secret[:3]: values.value(*secret[:3]) for secret in secrets.list_all(tx)} == {
            ("default", "api", "token"): "not a real secret",
            ("shop", "hooks", "key"): "not a real key",
        }
        grants = [api_tokens.find(tx, f"token of {name}", "user") for name in ("reader", "deployer")]
        assert [grant and grant.role for grant in grants] == ["viewer", "operator"]
        proxy = resources.get(tx, Ref("job", "site.primary.proxy", "default"))
        assert texts.find(tx, proxy.spec.files["conf/port"].digest) == "8080"
        history = {
            generation.number: generation.document for generation in generations.of(tx, resources.get(tx, SITE).uid)
        }
        assert history[1]["jobs"][0]["env"] == {"RELEASE": "one"}
        assert generations.find_deleted(tx, Ref("bundle", "gone", "default")) is not None


def test_no_job_restarts(upgraded: Upgraded, tmp_path: Path) -> None:
    if ON_POSTGRES:
        upgraded.move_to_postgres(tmp_path / "moved")
    before = upgraded.jobs()
    upgraded.reconcile_everything()
    assert upgraded.jobs() == before
    assert [phase for _, _, phase, *_ in before.values()].count("running") == 8


def test_a_change_after_the_upgrade_restarts_only_its_bundle(upgraded: Upgraded) -> None:
    def change_proxy(tx: Tx) -> None:
        site = resources.get(tx, SITE)
        web, proxy, once = site.document["jobs"]
        resources.replace(tx, site, document={**site.document, "jobs": [web, {**proxy, "env": {"A": "b"}}, once]})

    before = upgraded.jobs()
    upgraded.store.write(change_proxy)
    upgraded.reconcile_everything()
    assert {ref.name.partition(".")[0] for ref, job in upgraded.jobs().items() if job != before[ref]} == {"site"}
