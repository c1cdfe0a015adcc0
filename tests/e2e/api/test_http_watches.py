"""Watches: initial snapshots, resuming from a revision, selectors, compaction and slow readers."""

from __future__ import annotations

import json
from getpass import getuser

import pytest

from rmctl.store import changes
from tests.fixtures.api_servers import api_with_pool  # noqa: F401
from tests.support.builders import a_bundle
from tests.support.http_serving import API, a_document


def seen(event):
    return event["type"], event["object"]["metadata"].get("name")


def take(lines, count):
    return [seen(next(lines)) for _ in range(count)]


@pytest.mark.req("F366", "F378", "F418")
def test_a_watch_without_a_revision_starts_with_a_snapshot(served):
    served.apply(a_document(), a_document(name="ch-2"))
    with served.watch("bundles") as lines:
        assert take(lines, 2) == [("ADDED", "ch-1"), ("ADDED", "ch-2")]
        served.apply(a_document(spec=a_bundle(priority=1)))
        served.client.delete(f"{API}/namespaces/default/bundles/ch-2")
        assert take(lines, 3) == [("MODIFIED", "ch-1"), ("MODIFIED", "ch-2"), ("DELETED", "ch-2")]


def test_a_watch_from_a_list_misses_nothing(served):
    revision = served.get("bundles")["metadata"]["resourceVersion"]
    served.apply(a_document())
    served.apply(a_document(spec=a_bundle(priority=1)))
    with served.watch("namespaces/default/bundles", resourceVersion=revision) as lines:
        events = [next(lines), next(lines)]
    assert [seen(event) for event in events] == [("ADDED", "ch-1"), ("MODIFIED", "ch-1")]
    assert int(events[0]["object"]["metadata"]["resourceVersion"]) == int(revision) + 1


@pytest.mark.req("F385")
def test_a_bookmark_marks_the_end_of_the_snapshot_on_request(served):
    served.apply(a_document())
    query = {"sendInitialEvents": "true", "allowWatchBookmarks": "true", "resourceVersionMatch": "NotOlderThan"}
    with served.watch("bundles", **query) as lines:
        assert seen(next(lines)) == ("ADDED", "ch-1")
        bookmark = next(lines)
    assert bookmark["type"] == "BOOKMARK"
    assert bookmark["object"]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}


def test_entering_and_leaving_a_selector_sends_added_and_deleted(served):
    served.apply(a_document(labels={"tier": "web"}), a_document(name="ch-2", labels={"tier": "db"}))
    with served.watch("bundles", labelSelector="tier=web") as lines:
        assert take(lines, 1) == [("ADDED", "ch-1")]
        served.apply(a_document(name="ch-2", labels={"tier": "web"}))
        served.apply(a_document(labels={"tier": "db"}))
        served.apply(a_document(labels={"tier": "mail"}))
        served.apply(a_document(labels={"tier": "web"}))
        assert take(lines, 3) == [("ADDED", "ch-2"), ("DELETED", "ch-1"), ("ADDED", "ch-1")]


def test_a_field_selector_watches_a_single_resource(served):
    served.apply(a_document(), a_document(name="ch-2"))
    with served.watch("bundles", fieldSelector="metadata.name=ch-2") as lines:
        served.apply(a_document(spec=a_bundle(priority=1)))
        served.apply(a_document(name="ch-2", spec=a_bundle(priority=2)))
        assert take(lines, 2) == [("ADDED", "ch-2"), ("MODIFIED", "ch-2")]


@pytest.mark.req("B48")
def test_a_compacted_revision_is_too_old(served):
    for priority in range(5):
        served.apply(a_document(spec=a_bundle(priority=priority)))
    served.store.write(lambda tx: changes.compact(tx, 2))
    response = served.client.get(f"{API}/bundles", params={"watch": "1", "resourceVersion": "1"})
    assert (response.status_code, response.json()["message"]) == (410, "the resource version is too old; list again")
    exact = served.client.get(f"{API}/bundles", params={"resourceVersionMatch": "Exact", "resourceVersion": "1"})
    assert (exact.status_code, exact.json()["reason"]) == (410, "Expired")


@pytest.mark.req("B48")
@pytest.mark.parametrize("path", [f"{API}/bundles", "/api/v1/nodes"])
@pytest.mark.parametrize("query", [{}, {"watch": "1"}, {"watch": "1", "sendInitialEvents": "true"}])
def test_a_future_revision_forces_a_relist(served, path, query):
    """Informers relist only after a 410. They send a future revision after an older database has been restored."""
    response = served.client.get(path, params={**query, "resourceVersion": "999999"})
    assert (response.status_code, response.json()["reason"]) == (410, "Expired")
    assert response.json()["message"].startswith("the resource version 999999 is ahead of the latest version (")


@pytest.mark.parametrize("path", [f"{API}/events", "/api/v1/events"])
def test_events_after_a_future_revision_end_with_the_same_error(served, path):
    response = served.client.get(path, params={"watch": "1", "resourceVersion": "999999", "timeoutSeconds": "1"})
    (event,) = [json.loads(line) for line in response.text.splitlines()]
    assert (event["type"], event["object"]["code"]) == ("ERROR", 410)


def test_a_watch_ends_at_its_timeout(served):
    with served.watch("bundles", timeoutSeconds="1", allowWatchBookmarks="true") as lines:
        assert [line["type"] for line in lines] == ["BOOKMARK"]


def test_a_stopping_server_ends_its_watches_with_a_bookmark(served):
    revision = served.get("server")["revision"]
    with served.watch("bundles", resourceVersion=str(revision), allowWatchBookmarks="true") as lines:
        served.app.state.hub.close()
        assert [(line["type"], line["object"]["metadata"]["resourceVersion"]) for line in lines] == [
            ("BOOKMARK", str(revision))
        ]


@pytest.mark.req("B110")
def test_stalled_watchers_do_not_block_other_clients(served):
    """With 90 stalled watches open, reads and writes still succeed and an active watcher receives every event."""
    padded = {"note": "x" * 20_000}
    revision = served.get("bundles")["metadata"]["resourceVersion"]
    idle = [served.client.stream("GET", f"{API}/bundles", params={"watch": "1"}) for _ in range(90)]
    for stream in idle:
        stream.__enter__()
    try:
        for priority in range(20):
            assert served.apply(a_document(spec=a_bundle(priority=priority), annotations=padded)).status_code == 200
        assert served.get("namespaces/default/bundles/ch-1")["spec"]["priority"] == 19
        with served.watch("bundles", resourceVersion=revision) as lines:
            assert take(lines, 20) == [("ADDED", "ch-1"), *[("MODIFIED", "ch-1")] * 19]
    finally:
        for stream in idle:
            stream.__exit__(None, None, None)


def test_events_are_watched_like_resources(served):
    from rmctl.resources.names import Ref
    from rmctl.resources.records.event import Event
    from rmctl.store import events, resources

    served.apply(a_document(), a_document(name="ch-2"))

    def add_event(name, message):
        ref = Ref("bundle", name, "default")
        served.store.write(lambda tx: events.add(tx, ref, resources.get(tx, ref).uid, Event("BundleUpdated", message)))

    add_event("ch-1", "before")
    with served.watch("events", **{"for": "bundle/ch-1"}) as lines:
        seen = ["created", f"{getuser()} created generation 1", "before"]
        assert [next(lines)["object"]["message"] for _ in seen] == seen
        add_event("ch-2", "elsewhere")
        add_event("ch-1", "after")
        event = next(lines)["object"]
    assert (event["message"], event["for"], event["project"], event["count"]) == ("after", "bundle/ch-1", "default", 1)
    listed = served.get("events", **{"for": "bundle/ch-1"})["items"]
    assert [item["message"] for item in listed] == ["after", *reversed(seen)]
