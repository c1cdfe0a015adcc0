"""Hidden labels follow a resource's spec, and are rebuilt for the resources of an earlier release."""

from __future__ import annotations

from sqlalchemy import delete

from rmctl.controllers.fleet.traffic import list_claimants
from rmctl.resources.names import Ref
from rmctl.store import referrers, resources
from rmctl.store.db.tables import labels
from tests.support.builders import a_bundle, a_job_entry

BUNDLE = Ref("bundle", "shop", "default")


def a_shop(template, host):
    requirements = {"requiredCapacity": 1, "requiredHostPorts": ["8080/tcp"]}
    return a_bundle(a_job_entry("web", template=template, routes=[{"host": host}], requirements=requirements))


def users(store, template, host):
    with store.read() as tx:
        return referrers.find(tx, Ref("template", template, "default")), list_claimants(tx, ("route", host))


def test_a_bundle_is_found_only_by_what_its_current_spec_names(store):
    created = store.write(lambda tx: resources.create(tx, BUNDLE, a_shop("old", "old.example.com")))
    changed = store.write(lambda tx: resources.replace(tx, created, document=a_shop("new", "new.example.com")))
    assert users(store, "old", "old.example.com") == ([], [])
    assert users(store, "new", "new.example.com") == ([BUNDLE], [BUNDLE])
    assert changed.labels == {}


def test_a_write_that_asks_about_many_templates_still_finds_their_users(store):
    store.write(lambda tx: resources.create(tx, BUNDLE, a_shop("t19", "shop.example.com")))
    users_of_each = store.write(lambda tx: [referrers.find(tx, Ref("template", f"t{n}", "default")) for n in range(20)])
    assert users_of_each == [*[[]] * 19, [BUNDLE]]


def test_the_resources_of_an_earlier_release_are_indexed(store):
    store.write(lambda tx: resources.create(tx, BUNDLE, a_shop("web", "shop.example.com")))
    store.write(lambda tx: tx.write(delete(labels)))
    assert users(store, "web", "shop.example.com") == ([], [])
    store.write(resources.ensure_indexed)
    assert users(store, "web", "shop.example.com") == ([BUNDLE], [BUNDLE])
