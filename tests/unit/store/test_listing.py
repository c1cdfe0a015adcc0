"""Paginated listing returns the same resources as a full listing."""

from __future__ import annotations

import pytest

from rmctl.resources.names import Ref
from rmctl.store import listing, resources
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_pool

NAMES = [("default", "b"), ("default", "a"), ("blue", "z"), ("blue", "a-1"), ("red", "a"), ("default", "a-1")]


def fill(store: Store) -> None:
    def write(tx):
        resources.create(tx, Ref("pool", "local"), a_pool())
        for project, name in NAMES:
            resources.create(tx, Ref("bundle", name, project), a_bundle())

    store.write(write)


@pytest.mark.parametrize("size", [1, 2, 3, 100])
@pytest.mark.parametrize("project", [None, "default", "blue", "nobody"])
def test_concatenated_pages_equal_the_full_list(store, size, project):
    fill(store)
    with store.read() as tx:
        expected = [(bundle.project, bundle.name) for bundle in resources.list_all(tx, "bundle", project)]
        paged, after = [], None
        while True:
            assert listing.count_after(tx, "bundle", project, after) == len(expected) - len(paged)
            page = listing.page(tx, "bundle", project, after, size)
            if not page:
                break
            paged += [(bundle.project, bundle.name) for bundle in page]
            after = paged[-1]
    assert paged == expected
