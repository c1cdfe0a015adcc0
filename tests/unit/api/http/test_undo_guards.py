"""Undo guards: when they open, how they resolve, and when their timeout is suspended."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.access import audit
from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.operations.undo import guard_document
from rmctl.api.http.operations.undo_watcher import UndoWatcher, settle
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.services import Caller, ServerInfo, Services
from rmctl.api.http.threads import Threads
from rmctl.api.http.undo_guarding import guard_batch, read_undo_timeout
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.bundle import Rollout
from rmctl.resources.kinds.rollout import Halt, Suspension
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.specs import generations, undo_guards
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.stores import open_store

ANA = Caller("ana")
A, B = Ref("bundle", "a", "default"), Ref("bundle", "b", "default")
TEMPLATE = Ref("template", "web", "default")
UNDOES = {"update": {"onFailure": "undo"}}


def version(number: int, **fields: Any) -> dict[str, Any]:
    return {**a_bundle(a_job_entry(command=["sleep", str(number)])), **fields}


class Server:
    """A store without controllers. Each test sets the statuses itself."""

    def __init__(self, store: Store, clock: FakeClock) -> None:
        self.store, self.clock = store, clock

    def apply(self, specs: dict[Ref, dict[str, Any]], timeout: float | None = None) -> list[str]:
        documents = [
            {"apiVersion": "rmctl/v1", "kind": ref.kind, "metadata": {"name": ref.name}, "spec": spec}
            for ref, spec in specs.items()
        ]

        def write(tx: Any) -> list[str]:
            written = batch.apply(tx, list(map(read, documents)), WriteOptions("rmctl"))
            for result in written:
                audit.record_write(tx, ANA, result.resource, result.outcome, spec_changed=result.spec_changed)
            return guard_batch(
                tx, ANA, [(result.resource, result.outcome == "configured") for result in written], timeout
            )

        return self.store.write(write)

    def report(self, ref: Ref, *, ready: bool = False, stalled: str = "", suspended: Any = None, **fields: Any) -> None:
        conditions = [condition("Ready", ready, "Tested", "")]
        conditions += [condition("Stalled", True, stalled, "exit 1")] if stalled else []
        if ref.kind == "bundle":
            halt = Halt(reason="Failed", job="web", message="exit 1") if stalled == "RolloutFailed" else None
            fields["rollout"] = Rollout(suspended=suspended and Suspension(reason=suspended, since=0), halt=halt)

        def write(tx: Any) -> None:
            live = resources.get(tx, ref)
            resources.replace_status(
                tx, live, live.status.model_copy(update={"conditions": tuple(conditions), **fields})
            )

        self.store.write(write)

    def watch(self, after: float = 0) -> None:
        """Advance the clock, then run one iteration of a fresh watcher, as after a server restart."""
        self.clock.time += after
        services = Services(self.store, self.clock.now, ServerInfo("0", 0, "", 0), lambda: None)
        with closing(Threads(self.store)) as threads:
            asyncio.run(UndoWatcher(services, threads).settle_all())

    def guard(self, guard_id: str, caller: Caller = ANA) -> dict[str, Any]:
        with self.store.read() as tx:
            return guard_document(tx, guard_id, caller)

    def origins(self, *refs: Ref) -> list[tuple[int, bool, int | None]]:
        """Return each resource's generation, whether an apply's guard covers it, and the generation it restores."""
        with self.store.read() as tx:
            current = [resources.get(tx, ref) for ref in refs]
            origins = [(live.generation, generations.origin(tx, live)) for live in current]
        return [(number, origin.guarded, origin.repeats) for number, origin in origins]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    """A server with bundles A and B ready at generation 1."""
    clock = FakeClock()
    with closing(open_store(tmp_path / "data", clock)) as store:
        store.write(lambda tx: resources.create(tx, Ref("pool", "local"), a_pool()))
        server = Server(store, clock)
        server.apply({A: version(1), B: version(1)})
        server.report(A, ready=True)
        server.report(B, ready=True)
        yield server


def test_one_stalled_resource_undoes_the_whole_apply_exactly_once(server: Server) -> None:
    (guard,) = server.apply({A: version(2), B: version(2)}, timeout=60)
    server.report(A, ready=True)
    server.watch()
    assert (server.origins(A, B), server.guard(guard)["state"]) == ([(2, True, None)] * 2, "watching")

    server.report(B, stalled="NoImage")
    assert server.guard(guard)["state"] == "settling"
    server.watch()
    server.report(B, stalled="NoImage")
    server.store.write(lambda tx: settle(tx, guard, WriteOptions("rmctl")))  # a second server settles it too
    server.watch(after=61)

    assert server.origins(A, B) == [(3, False, 1)] * 2
    outcome = server.guard(guard)
    assert (outcome["state"], outcome["failure"]) == ("undone", "bundle/b is stalled (NoImage): exit 1")
    assert [(item["name"], item["repeats"]) for item in outcome["items"]] == [("a", 1), ("b", 1)]


def test_a_change_that_became_ready_is_not_undone_later(server: Server) -> None:
    (guard,) = server.apply({A: version(2)}, timeout=60)
    server.report(A, ready=True)
    server.watch(after=61)
    server.report(A, stalled="RolloutFailed")
    server.watch()
    assert (server.origins(A), server.guard(guard)["state"]) == ([(2, False, None)], "ready")


@pytest.mark.parametrize(("reason", "state"), [("Busy", "watching"), ("MinReady", "watching"), ("Canary", "paused")])
def test_the_timeout_does_not_run_during_a_suspension(server: Server, reason: str, state: str) -> None:
    (guard,) = server.apply({A: version(2)}, timeout=60)
    server.report(A, suspended=reason)
    server.watch(after=40)
    server.watch(after=1000)
    assert server.guard(guard)["state"] == state
    server.report(A)
    server.watch()
    server.watch(after=19)
    assert server.origins(A) == [(2, True, None)]
    server.watch(after=1)
    assert server.guard(guard)["failure"] == "bundle/a has not reached Ready after 1m: Tested"
    assert server.origins(A) == [(3, False, 1)]


def test_a_pause_does_not_shield_another_resource_from_the_timeout(server: Server) -> None:
    (guard,) = server.apply({A: version(2), B: version(2)}, timeout=60)
    server.report(A, suspended="Canary")
    server.watch()
    server.watch(after=60)
    assert (server.origins(A, B), server.guard(guard)["culprit"]) == ([(3, False, 1)] * 2, "bundle/b")


def test_nothing_is_undone_after_a_concurrent_change(server: Server) -> None:
    (guard,) = server.apply({A: version(2), B: version(2)}, timeout=60)
    server.apply({A: version(3)})
    server.report(B, stalled="RolloutFailed")
    server.watch()
    assert server.origins(A, B) == [(3, False, None), (2, False, None)]
    assert server.guard(guard)["refusal"] == "bundle/a has been changed again and is now at generation 3"


def test_an_undo_rejected_by_admission_changes_nothing_and_is_not_retried(server: Server) -> None:
    server.apply({Ref("pool", "new"): a_pool()})
    (guard,) = server.apply({B: version(2), A: version(2, pool="new")}, timeout=60)
    server.store.write(lambda tx: resources.drop_finalizers(tx, resources.get(tx, Ref("pool", "local"))))
    server.watch(after=60)
    assert server.origins(A, B) == [(2, False, None)] * 2
    assert (server.guard(guard)["state"], '"local"' in server.guard(guard)["refusal"]) == ("refused", True)


def test_a_stall_from_before_a_template_was_fixed_does_not_undo_the_fix(server: Server) -> None:
    server.apply({TEMPLATE: {"env": {"V": "bad"}}})
    server.report(A, stalled="RolloutFailed", templates={"web": 1})
    (guard,) = server.apply({TEMPLATE: {"env": {"V": "fixed"}}, A: version(1)}, timeout=60)
    server.watch()
    assert server.guard(guard)["state"] == "watching"
    server.report(A, stalled="RolloutFailed", templates={"web": 2})
    server.watch()
    assert server.origins(TEMPLATE, A) == [(3, False, 1), (1, False, None)]


def test_on_failure_undo_reacts_to_a_halt_only_and_returns_to_the_last_ready_generation(server: Server) -> None:
    server.apply({A: version(2)})
    server.apply({A: version(3, **UNDOES), B: version(2)})
    server.report(A, stalled="InvalidSpec")
    server.watch(after=10_000)
    assert server.origins(A) == [(3, False, None)]
    server.report(A, stalled="RolloutFailed")
    server.watch()
    assert server.origins(A, B) == [(4, False, 1), (2, False, None)]


@pytest.mark.parametrize("change", ["restart", "template", "undo"])
def test_on_failure_undo_ignores_a_restart_a_template_and_an_undo(server: Server, change: str) -> None:
    server.apply({A: version(2, **UNDOES), TEMPLATE: {"env": {"V": "1"}}})
    server.report(A, ready=True)
    server.watch()
    if change == "undo":
        server.apply({A: version(3, **UNDOES)})
        server.report(A, stalled="RolloutFailed")
        server.watch()
    else:
        restarted = version(2, **UNDOES, restartedAt="2030-01-01T00:00:00Z")
        server.apply({A: restarted} if change == "restart" else {TEMPLATE: {"env": {"V": "2"}}})
    before = server.origins(A, TEMPLATE)
    server.report(A, stalled="RolloutFailed")
    server.watch()
    assert server.origins(A, TEMPLATE) == before


def test_an_apply_guard_takes_precedence_over_a_rollout_guard(server: Server) -> None:
    server.apply({A: version(2, **UNDOES), B: version(2)}, timeout=60)
    server.report(A, stalled="RolloutFailed")
    with server.store.read() as tx:
        own_first = sorted(undo_guards.list_open(tx), key=lambda guard: len(guard.members))
    for guard in own_first:
        server.store.write(lambda tx, guard=guard: settle(tx, guard.id, WriteOptions("rmctl")))
    server.watch()
    assert (len(own_first), server.origins(A, B)) == (2, [(3, False, 1)] * 2)


def test_a_token_for_another_project_does_not_see_the_guard(server: Server) -> None:
    (guard,) = server.apply({A: version(2)}, timeout=60)
    with pytest.raises(Problem, match="not found"):
        server.guard(guard, Caller("bo", "operator", frozenset({"shop"})))


@pytest.mark.parametrize(
    "field",
    [True, {}, {"timeoutSeconds": 1, "more": 1}, *({"timeoutSeconds": bad} for bad in (0, "1", True, 1e99))],
)
def test_a_malformed_timeout_is_rejected(field: Any) -> None:
    with pytest.raises(Problem, match=r"^undoOnFailure"):
        read_undo_timeout(field)


def routed(number: int, *hosts: str) -> dict[str, Any]:
    routes = [{"host": host, "tls": False} for host in hosts]
    ports = {"requiredHostPorts": ["8080/tcp"]}
    return a_bundle(a_job_entry(command=["sleep", str(number)], routes=routes, requirements=ports))


def test_an_undo_takes_a_host_back_from_a_bundle_that_the_apply_has_created(server: Server) -> None:
    new = Ref("bundle", "new", "default")
    server.apply({A: routed(1, "shop.example")})
    server.report(A, ready=True)
    (guard,) = server.apply({A: routed(1), new: routed(2, "shop.example", "next.example")}, timeout=60)
    server.report(A, ready=True)
    server.report(new, stalled="NoImage")
    server.watch()

    assert server.guard(guard)["state"] == "undone"
    with server.store.read() as tx:
        hosts = {ref: [route.host for _, route in resources.get(tx, ref).spec.routes()] for ref in (A, new)}
    assert hosts == {A: ["shop.example"], new: ["next.example"]}
