"""A plan stops when nobody is waiting for it, and one user's plans leave a thread for the others."""

from __future__ import annotations

import json
import threading
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from rmctl.api.http import threads
from rmctl.api.http.resources import writes
from rmctl.api.http.sandboxes import open_sandbox
from rmctl.api.http.services import Caller
from rmctl.controllers.planning import preview
from rmctl.controllers.runtime.outcomes import Stopped
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.draft import Draft
from tests.support.http_serving import API, a_document, serving
from tests.support.previews import read_fleet
from tests.support.waiting import until


class SlowRequests:
    """Sends one user's requests, which keep passing their draft's checkpoint until they are released."""

    def __init__(self, served, stack):
        self.served, self._stack = served, stack
        self.started, self.ended = [], []
        self.release = threading.Event()

    def send(self, route="plan", **entry):
        connection = self._stack.enter_context(closing(HTTPConnection("127.0.0.1", self.served.port, timeout=60)))
        document = a_document(name="slow")
        document["spec"]["jobs"][0] |= entry
        connection.request(
            "POST", f"{API}/{route}", json.dumps({"documents": [document]}), {"Authorization": "Bearer t"}
        )
        return connection

    def apply(self, tx, submission, *arguments, real=writes.apply, **options):
        if submission.ref.name == "slow":
            self.started.append(tx)
            try:
                while not self.release.wait(0.01):
                    tx.checkpoint()
            finally:
                self.ended.append(tx)
        return real(tx, submission, *arguments, **options)

    def wait_for(self, *, started, pending):
        pool = self.served.app.state.threads._dry_runs
        until(lambda: (len(self.started), pool.pending), lambda counts: counts == (started, pending))


@pytest.fixture
def slow(monkeypatch):
    with serving(tokens={"t": Caller("busy")}) as served, ExitStack() as stack:
        served.put_pool()
        slow = SlowRequests(served, stack)
        stack.callback(slow.release.set)
        monkeypatch.setattr(writes, "apply", slow.apply)
        yield slow


@pytest.mark.parametrize("route", ["plan", "batch?dryRun=All"])
def test_a_running_plan_stops_when_its_caller_hangs_up(slow, route):
    connection = slow.send(route)
    slow.wait_for(started=1, pending=1)
    connection.close()
    until(lambda: slow.ended)
    slow.wait_for(started=1, pending=0)


def test_a_stopped_preview_runs_no_further_reconcile(slow):
    reconciles, store = [], slow.served.store
    slow.served.apply(*(a_document(name=name) for name in "abc")).raise_for_status()

    def checkpoint():
        if reconciles:
            raise Stopped

    with store.read() as tx, open_sandbox(Draft(tx, str, checkpoint), read_fleet(store, tx)) as sandbox:
        sandbox.on_reconcile.append(reconciles.append)
        sandbox.enqueue(Ref("bundle", name, "default") for name in "abc")
        with pytest.raises(Stopped):
            sandbox.settle()
    assert len(reconciles) == 1


def test_a_stopped_preview_expands_no_further_bundle(slow, monkeypatch):
    expanded, store = [], slow.served.store
    slow.served.apply(*(a_document(name=name) for name in "abc")).raise_for_status()
    monkeypatch.setattr(preview, "_subjects", lambda _reader, owner: expanded.append(owner.name) or ())

    def checkpoint():
        if expanded:
            raise Stopped

    with (
        store.read() as tx,
        open_sandbox(Draft(tx, str, checkpoint), read_fleet(store, tx)) as sandbox,
        pytest.raises(Stopped),
    ):
        preview.JobPreviews(sandbox, resources.list_all(tx, "bundle")).run()
    assert expanded == ["a"]


def test_a_queued_plan_never_starts_after_its_caller_hangs_up(slow):
    running = [slow.send(), slow.send()]
    slow.wait_for(started=2, pending=2)
    queued = slow.send()
    slow.wait_for(started=2, pending=3)
    queued.close()
    slow.wait_for(started=2, pending=2)
    slow.release.set()
    assert [each.getresponse().status for each in (*running, slow.send())] == [200] * 3
    assert len(slow.started) == 3


def test_a_large_write_is_stored_although_its_caller_hangs_up(slow):
    connection = slow.send("batch", count=64, env={"A": "x" * 5000})
    slow.wait_for(started=1, pending=0)
    connection.close()
    slow.served.get("bundles")
    slow.release.set()
    until(lambda: slow.served.get("bundles")["items"])


def test_one_user_cannot_take_every_thread_or_the_whole_queue(slow, monkeypatch):
    monkeypatch.setattr(slow.served.app.state.threads._dry_runs, "_max_pending", 5)
    connections = [slow.send() for _ in range(5)]
    slow.wait_for(started=2, pending=5)
    assert slow.send().getresponse().status == 429
    assert slow.served.client.post(f"{API}/plan", json={"documents": [a_document()]}).status_code == 200
    slow.release.set()
    assert [each.getresponse().status for each in connections] == [200] * 5


def test_a_plan_times_out_behind_its_own_users_plans(slow, monkeypatch):
    for _ in range(2):
        slow.send()
    slow.wait_for(started=2, pending=2)
    monkeypatch.setattr(threads, "DRAFT_TIMEOUT_SECONDS", 0.01)
    assert slow.send().getresponse().status == 504


def test_running_and_queued_plans_stop_at_shutdown(slow):
    connections = [slow.send() for _ in range(3)]
    slow.wait_for(started=2, pending=3)
    slow.served.app.state.threads.stop_dry_runs()
    assert [each.getresponse().status for each in connections] == [503] * 3
    assert len(slow.started) == 2
