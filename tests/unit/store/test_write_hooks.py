"""Hooks run in the same transaction as the write."""

from __future__ import annotations

from rmctl.resources.kinds.migration import JOB_UID_LABEL
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.stores import bypass_writer

TEMPLATE = Ref("template", "encode", "default")


def enqueued_bundles(tx):
    return {row.name for row in queue.list_all(tx) if row.kind == "bundle"}


def test_creating_updating_or_deleting_a_template_enqueues_its_bundles(store):
    with bypass_writer(store) as tx:
        entries = {"by-name": a_job_entry("encode"), "named": a_job_entry(template="encode"), "other": a_job_entry()}
        for name, entry in entries.items():
            resources.create(tx, Ref("bundle", name, "default"), a_bundle(entry))
        resources.create(tx, Ref("bundle", "by-name", "elsewhere"), a_bundle(a_job_entry("encode")))
        for write in (
            lambda: resources.create(tx, TEMPLATE, {"env": {"A": "1"}}),
            lambda: resources.replace(tx, resources.get(tx, TEMPLATE), document={"env": {"A": "2"}}),
            lambda: resources.request_deletion(tx, resources.get(tx, TEMPLATE)),
        ):
            for row in queue.list_all(tx):
                queue.remove(tx, Ref(row.kind, row.name, row.project))
            write()
            assert enqueued_bundles(tx) == {"by-name", "named"}


def test_deleting_a_job_enqueues_its_migrations(store):
    job, migration = Ref("job", "b.primary.j", "default"), Ref("migration", "m", "default")
    with bypass_writer(store) as tx:
        spec = {**a_job_entry("j"), "bundle": "b", "role": "primary", "index": 0, "pool": "p"}
        created = resources.create(tx, job, spec)
        resources.create(tx, migration, {"job": "b/primary/j"}, labels={JOB_UID_LABEL: created.uid})
        queue.remove(tx, migration)
        resources.request_deletion(tx, created)
        assert [row.name for row in queue.list_all(tx)] == ["m"]
