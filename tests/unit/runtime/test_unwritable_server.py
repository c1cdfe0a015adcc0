"""A server that cannot write says so without writing, and a reserve file gives it time to warn."""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial

import pytest

from rmctl.api.http.messages import problem_of
from rmctl.controllers.kinds.alert.unrecorded import UnrecordedAlerts
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.disk_watch import DiskWatch
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Applied, Deferred
from rmctl.store import pauses, resources, server_problems
from rmctl.store.db import meta, reserve
from rmctl.store.errors import Failed, Full
from rmctl.store.store import Store
from tests.support.database_limit import limit
from tests.support.fake_environment import FrozenClock
from tests.support.http_serving import API, serving


class InlineClock(FrozenClock):
    """Sends messages in the calling thread."""

    def spawn(self, name, target):
        return target() if name == "unrecorded-message" else super().spawn(name, target)


class Inbox:
    def __init__(self):
        self.requests, self.result = [], Applied("")

    def apply(self, effect):
        self.requests.append(effect.request)
        return self.result


@pytest.fixture
def clock():
    return InlineClock()


@pytest.fixture
def store(tmp_path, clock):
    with closing(Store.open(tmp_path, clock, WATCHES, synchronous="OFF")) as store:
        yield store


def fill(store):
    limit(store, 0)
    with pytest.raises(Full):
        store.write(partial(meta.put, name="big", value="x" * 1_000_000))


def reasons(store):
    with store.read() as tx:
        return [problem.reason for problem in server_problems.list_all(tx, store)]


def watch(clock, seconds, *tasks):
    for _ in range(0, seconds, 5):
        clock.time += 5
        for task in tasks:
            with suppress(Failed):
                task.check()


def an_alert(store, clock, **spec):
    spec = {"to": [{"mail": "ops@example.org"}], "resolveAfterSeconds": 60, **spec}
    store.write(lambda tx: resources.create(tx, Ref("alert", "ops", "default"), spec))
    inbox = Inbox()
    return UnrecordedAlerts(store, clock, inbox), inbox


def test_neither_an_empty_commit_nor_a_small_write_between_failures_ends_an_outage(store, clock):
    fill(store)
    clock.time += 100
    store.write(lambda _tx: None)
    fill(store)
    store.write(partial(meta.put, name="small", value=1))
    assert store.outage.since == 1000


def test_an_idle_server_notices_that_space_was_freed(store, clock):
    fill(store)
    limit(store, None)
    watch(clock, 5, DiskWatch(store, clock))
    assert reasons(store) == []


def test_a_spent_reserve_is_a_problem_until_there_is_room_for_another(store, clock, tmp_path, monkeypatch):
    monkeypatch.setattr(reserve, "RESERVE_BYTES", 8192)
    disk, file = DiskWatch(store, clock), tmp_path / "reserve"
    watch(clock, 55, disk)
    assert not file.exists()
    watch(clock, 5, disk)
    assert file.stat().st_blocks * 512 >= 8192
    with monkeypatch.context() as crowded:
        crowded.setattr(reserve, "MIN_FREE_BYTES", 1 << 60)
        fill(store)
        limit(store, None)
        watch(clock, 10, disk)
        assert (file.exists(), reasons(store)) == (False, ["DiskLow"])
    watch(clock, 5, disk)
    assert (file.exists(), reasons(store)) == (True, [])


def test_a_small_disk_has_no_reserve_and_no_problem(store, clock, tmp_path, monkeypatch):
    monkeypatch.setattr(reserve, "MIN_FREE_BYTES", 1 << 60)
    watch(clock, 120, DiskWatch(store, clock))
    assert ((tmp_path / "reserve").exists(), reasons(store)) == (False, [])


def test_a_server_that_starts_on_a_full_disk_uses_the_reserve(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(reserve, "STARTUP_BYTES", 1 << 60)
    (tmp_path / "reserve").touch()
    Store.open(tmp_path, clock, WATCHES).close()
    assert not (tmp_path / "reserve").exists()


def test_an_alert_reports_the_disk_until_it_is_delivered_and_then_resolves_it(store, clock):
    alerts, inbox = an_alert(store, clock, selector="team=shop")
    fill(store)
    inbox.result = Deferred("connection refused", 5)
    watch(clock, 30, alerts)
    inbox.result = Applied("")
    watch(clock, 300, alerts)
    limit(store, None)
    watch(clock, 300, alerts, DiskWatch(store, clock))
    assert [request["subject"] for request in inbox.requests] == [
        "rmctl: server/server DiskFull",
        "rmctl: server/server DiskFull",
        "rmctl: resolved: server/server DiskFull",
    ]


def test_a_pager_resolves_the_incident_that_it_has_opened(store, clock):
    alerts, inbox = an_alert(store, clock, to=[{"url": {"secret": "pager", "key": "url"}, "format": "pagerduty"}])
    fill(store)
    watch(clock, 30, alerts)
    limit(store, None)
    watch(clock, 300, alerts, DiskWatch(store, clock))
    (trigger,), (resolve,) = (request["events"] for request in inbox.requests)
    assert resolve == {"action": "resolve", "key": trigger["key"]}


def test_a_paused_server_sends_nothing(store, clock):
    alerts, inbox = an_alert(store, clock)
    store.write(lambda tx: pauses.hold_effects(tx, "a restore drill", by="ana"))
    fill(store)
    watch(clock, 30, alerts)
    assert inbox.requests == []


@pytest.mark.parametrize(("error", "reason"), [(Full(), "DiskFull"), (Failed("disk I/O error"), "WriteFailed")])
def test_every_response_tells_of_the_outage(error, reason):
    with serving() as served:
        served.client.headers["accept"] = "text/html, application/json"
        get = served.client.get
        tag = get("/ui").headers["etag"]
        served.store.writer.outages.record_failure(error)
        assert get("/readyz").status_code == 503
        assert "out of date since" in get("/ui", headers={"if-none-match": tag}).text
        assert "out of date since" in get(f"{API}/pools").headers["warning"]
        assert {"rm_ready 0.0", f'rm_server_problem{{reason="{reason}"}} 1.0'} <= {*get("/metrics").text.splitlines()}


def test_a_refused_request_says_whose_disk_is_full():
    assert problem_of(Full()).status()["message"].startswith("the server's disk is full")
