"""The watch invariant: a list followed by a watch yields the same state as a fresh list."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import ListQuery
from rmctl.api.http.resources import watches
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.registry import BY_NAME
from rmctl.resources.selectors import parse, parse_fields
from rmctl.store import changes, resources
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry

BUNDLES = BY_NAME["bundle"]
PROJECTS = itertools.count()
NAMES = ("a", "b")
STEPS = st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from(["web", "db", "gone"])), max_size=6)
SELECTORS = st.sampled_from(["", "tier=web", "tier!=web"])
FIELDS = st.sampled_from(["", "metadata.name=a"])


@pytest.fixture(scope="module")
def store():
    """Shared by all Hypothesis examples, each of which uses its own project."""
    opened = Store.in_memory(Threads(), WATCHES)
    yield opened
    opened.close()


def apply_step(tx, project, name, tier):
    """Set the bundle's tier label, creating the bundle if necessary, or delete it."""
    ref = Ref("bundle", name, project)
    bundle = resources.find(tx, ref)
    if tier == "gone":
        if bundle is not None:
            resources.request_deletion(tx, bundle)
    elif bundle is None:
        resources.create(tx, ref, a_bundle(), labels={"tier": tier})
    else:
        resources.replace(tx, bundle, labels={"tier": tier})


def list_versions(tx, project, listing):
    """List the bundles and return their resource versions by name."""
    _, documents = watches.start(tx, watches.Watch(BUNDLES, project, listing, snapshot=True))
    return {document["metadata"]["name"]: document["metadata"]["resourceVersion"] for document in documents}


def apply_events(cache, events):
    """Apply watch events to a client-side cache and return it."""
    for type_, document in events:
        if type_ == "DELETED":
            cache.pop(document["metadata"]["name"], None)
        else:
            cache[document["metadata"]["name"]] = document["metadata"]["resourceVersion"]
    return cache


@given(STEPS, STEPS, STEPS, SELECTORS, FIELDS)
@example([("a", "web")], [("a", "db")], [], "tier=web", "")
@example([("a", "db")], [("a", "web")], [("a", "db")], "tier=web", "")
@example([("a", "web")], [("a", "gone")], [], "tier=web", "")
@example([("a", "web")], [("a", "db"), ("a", "gone")], [], "tier=web", "")
def test_a_list_followed_by_a_watch_equals_a_fresh_list(store, before, between, after, labels, fields):
    """The `between` steps run after the list and before the watch starts."""
    project = f"p{next(PROJECTS)}"
    listing = ListQuery(parse(labels), parse_fields(fields, ("metadata.name",)))

    def step(steps):
        for name, tier in steps:
            store.write(lambda tx, name=name, tier=tier: apply_step(tx, project, name, tier))

    step(before)
    with store.read() as tx:
        cache, revision = list_versions(tx, project, listing), changes.head(tx)
    step(between)
    watch = watches.Watch(BUNDLES, project, listing, snapshot=False, revision=revision)
    with store.read() as tx:
        position, documents = watches.start(tx, watch)
    step(after)
    with store.read() as tx:
        events, caught_up = watches.next_events(tx, watch, position)
        assert (documents, apply_events(cache, events), caught_up) == ([], list_versions(tx, project, listing), True)


def test_a_watch_on_a_compacted_revision_must_relist(store):
    watch = watches.Watch(BUNDLES, "late", ListQuery(parse(""), parse_fields("", ())), snapshot=True)
    with store.read() as tx:
        position, _ = watches.start(tx, watch)
    for tier in ("web", "db", "web", "db"):
        store.write(lambda tx, tier=tier: apply_step(tx, "late", "a", tier))
    store.write(lambda tx: changes.compact(tx, 1))
    with store.read() as tx, pytest.raises(Problem, match="too old; list again"):
        watches.next_events(tx, watch, position)


def test_a_node_field_selector_emits_added_and_deleted_as_a_job_moves(store):
    listing = ListQuery(parse(""), parse_fields("status.node=n1", ("status.node",)))
    watch = watches.Watch(BY_NAME["job"], "placed", listing, snapshot=True)
    ref = Ref("job", "b.primary.web", "placed")
    spec = {"pool": "local", "bundle": "b", "role": "primary", "index": 0, **a_job_entry()}
    store.write(lambda tx: resources.create(tx, ref, spec))

    def move(node):
        store.write(lambda tx: resources.replace_status(tx, resources.get(tx, ref), JobStatus(node=node)))

    with store.read() as tx:
        position, documents = watches.start(tx, watch)
    move("n1")
    with store.read() as tx:
        _, listed_on_n1 = watches.start(tx, watch)
        added, _ = watches.next_events(tx, watch, position)
    move("n2")
    with store.read() as tx:
        left, _ = watches.next_events(tx, watch, position)
    assert (documents, len(listed_on_n1)) == ([], 1)
    assert ([type_ for type_, _ in added], [type_ for type_, _ in left]) == (["ADDED"], ["DELETED"])


def test_a_resumed_node_watch_reports_a_job_whose_final_status_has_no_node(store):
    listing = ListQuery(parse(""), parse_fields("status.node=n1", ("status.node",)))
    ref = Ref("job", "b.primary.web", "finalized")
    spec = {"pool": "local", "bundle": "b", "role": "primary", "index": 0, **a_job_entry()}
    job = store.write(lambda tx: resources.create(tx, ref, spec, status=JobStatus(node="n1"), finalizers=("stop",)))
    job = store.write(lambda tx: resources.request_deletion(tx, job))
    assert store.write(lambda tx: resources.finalize(tx, job, JobStatus()))
    watch = watches.Watch(BY_NAME["job"], ref.project, listing, snapshot=False, revision=job.resource_version)
    with store.read() as tx:
        events, _ = watches.next_events(tx, watch, watches.start(tx, watch)[0])
    assert [type_ for type_, _ in events] == ["DELETED"]


@pytest.mark.parametrize(
    ("selector", "listed"), [("=n1", 1), ("=n2", 1), ("=n3", 0), ("=", 0), ("!=n2", 0), ("!=n3", 1)]
)
def test_a_node_field_selector_matches_an_array_by_its_slots(store, selector: str, listed: int):
    ref = Ref("job", "b.primary.sweep", "slots")
    spec = {"pool": "local", "bundle": "b", "role": "primary", "index": 0, **a_job_entry(tasks={"total": 2})}
    status = JobStatus.model_validate({"tasks": {"nodes": ["n1", "n2"]}})
    store.write(lambda tx: resources.find(tx, ref) or resources.create(tx, ref, spec, status=status))
    listing = ListQuery(parse(""), parse_fields(f"status.node{selector}", ("status.node",)))
    with store.read() as tx:
        _, documents = watches.start(tx, watches.Watch(BY_NAME["job"], "slots", listing, snapshot=True))
    assert len(documents) == listed
