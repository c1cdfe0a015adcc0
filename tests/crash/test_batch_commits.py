"""If the server or a runner dies on either side of a batch's commit, no reconcile is lost and no effect is repeated."""

from __future__ import annotations

from collections import Counter
from contextlib import closing, suppress

import pytest

from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import ApiClient
from rmctl.cli.errors import CliError
from tests.crash.commits import Kill, a_killable_server
from tests.support.fleet import a_fleet
from tests.support.waiting import until
from tests.support.workflow_site import WorkflowSite

API = "/apis/rmctl/v1"
PROJECT = f"{API}/namespaces/default"
DATABASES = ["sqlite", pytest.param("postgres", marks=pytest.mark.needs("postgres"))]
MEMO = """
import fcntl, os, signal, time
from pathlib import Path
from rmctl import Spec, Status, resource_manager

class MemoSpec(Spec):
    directory: str

class MemoStatus(Status):
    is_done: bool = False

@resource_manager("memo", spec=MemoSpec, status=MemoStatus, derive_ready=True)
def reconcile(ctx, memo):
    key, directory = memo.key, Path(memo.spec.directory)
    lock = (directory / f"{key}.lock").open("a")
    is_first = not lock.tell()
    with lock:
        print("started", file=lock, flush=True)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)

        def apply():
            with (directory / "effects").open("a") as effects:
                print(key, file=effects)
            if key.endswith("dies-in-effect"):
                os.kill(os.getpid(), signal.SIGKILL)

        def observe():
            return key if key in (directory / "effects").read_text().split() else None

        if "effect" in key:
            ctx.effects.ensure(key="line", kind="Line", request={}, observe=observe, apply=apply)
        if is_first and key.endswith("raises"):
            raise RuntimeError("once")
        if is_first and key.endswith(("slow", "dies-late")):
            time.sleep(0.5)
        if is_first and key.endswith(("dies", "dies-late")):
            os.kill(os.getpid(), signal.SIGKILL)
        assert memo.status.is_done == (ctx.own("template", key, {}).status != {}), "not stored together"
        return ctx.settled(MemoStatus(is_done=True))
"""
MIX = ("effect", "raises", "slow", "effect", "dies", "dies-in-effect", "dies-late", "effect")
"""A runner `dies` before its finished neighbours are committed, and `dies-late` after that."""
GUILTY = ("raises", "dies", "dies-in-effect", "dies-late")


class Memos:
    def __init__(self, client, directory):
        self._client = client
        self._directory = directory
        (directory / "effects").touch()

    def advance(self, names):
        """Apply the memos in one transaction, and return True once all are ready."""
        with suppress(CliError):
            stored = {each["metadata"]["name"]: each["status"] for each in self._list("memos")}
            if names[0] in stored:
                return all("ChildrenReady" in [c["reason"] for c in stored[name]["conditions"]] for name in names)
            head = {"apiVersion": "rmctl/v1", "kind": "memo", "spec": {"directory": str(self._directory)}}
            documents = [{**head, "metadata": {"name": name}} for name in names]
            self._client.send("POST", f"{API}/batch", {"documents": documents})
        return False

    def check(self, names):
        effects = Counter((self._directory / "effects").read_text().split())
        assert {name: effects[name] for name in names} == {name: int("effect" in name) for name in names}
        templates = {each["metadata"]["name"]: each["metadata"]["generation"] for each in self._list("templates")}
        assert {name: templates.get(name) for name in names} == dict.fromkeys(names, 1)
        for name in names:
            events = self._client.get(f"{API}/events", {"for": f"memo/{name}", "project": "default"})["items"]
            failures = [each["message"] for each in events if each["type"] == "ReconcileFailed"]
            assert not failures or name.endswith(GUILTY), (name, failures)
            assert not [each for each in failures if "BlockingIOError" in each or "AssertionError" in each]

    def _list(self, plural):
        return self._client.get(f"{PROJECT}/{plural}")["items"]


@pytest.fixture
def site(database):
    with a_fleet() as fleet:
        site = WorkflowSite([fleet], fleet.directory)
        site.define("memo", MEMO)
        with a_killable_server(fleet, database, *site.flags) as site.server:
            yield site


@pytest.fixture
def memos(site, tmp_path):
    with closing(ApiClient(ServerAddress("unix", str(site.project / "rmctl.sock")))) as client:
        yield Memos(client, tmp_path)


def warm_up(memos, prefix):
    """A server forms batches once it has seen that the kind is fast."""
    until(lambda: memos.advance([f"warm-{prefix}-{number}" for number in range(8)]))


def mixed(prefix):
    return [f"{prefix}-{number}-{each}" for number, how in enumerate(MIX) for each in ("a", "b", how)]


@pytest.mark.night
@pytest.mark.timeout(600)
@pytest.mark.parametrize("database", DATABASES)
def test_a_kill_on_each_side_of_a_batchs_commit(site, memos):
    for side in ("before", "after"):
        for victim in ("0-b", "2-b", "6-b"):
            prefix = f"{side}{victim[0]}"
            warm_up(memos, prefix)
            names = mixed(prefix)
            kill = Kill(side, text=f"Ref(kind='template', name='{prefix}-{victim}'")
            assert site.server.run(kill, lambda names=names: memos.advance(names))
            memos.check(names)
