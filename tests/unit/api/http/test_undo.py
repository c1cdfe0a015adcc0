"""Undo restores the previous spec and field ownership for every kind."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch, undo
from rmctl.api.http.operations.history import history_document
from rmctl.api.http.operations.undo_step import UndoRequest
from rmctl.api.http.pages.parts.versions import list_changes
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.field_ownership import LAST_APPLIED
from rmctl.api.http.write_rules.references import EXPERIMENTS
from rmctl.controllers.admission.node_service import NODE_SERVICES
from rmctl.controllers.registry import WATCHES
from rmctl.resources import registry
from rmctl.resources.conditions import condition
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.db import meta
from rmctl.store.specs import generations, managed_fields
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock

ANA = Caller("ana")
ENQUEUED_KEYS = [{"kind": "bundle", "key": "b"}]
SITE = Ref("bundle", "site", "default")
CHANGES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "pool": (a_pool(), a_pool(disconnect={"silentSeconds": 20})),
    "node": ({"pool": "local"}, {"pool": "local", "cordoned": True}),
    "bundle": (a_bundle(), a_bundle(a_job_entry(command=["sleep", "1"]), a_job_entry("db"))),
    "reservation": (
        {
            "pool": "local",
            "amounts": {"vcpuMilli": 1000},
            "start": "2100-01-01T00:00:00Z",
            "end": "2100-01-02T00:00:00Z",
        },
        {
            "pool": "local",
            "amounts": {"vcpuMilli": 2000},
            "start": "2100-01-01T00:00:00Z",
            "end": "2100-01-03T00:00:00Z",
        },
    ),
    "template": ({"command": ["sleep", "1"]}, {"command": ["sleep", "2"], "env": {"A": "1"}}),
    "schedule": (
        {"cron": "0 3 * * *", "wakes": ENQUEUED_KEYS},
        {"cron": "0 4 * * *", "timeZone": "UTC", "wakes": ENQUEUED_KEYS},
    ),
    "address": ({"ip": "192.0.2.10"}, {"ip": "192.0.2.10", "project": "tv"}),
    "edge": ({"nodes": "edge=yes"}, {"nodes": "", "httpsPort": 8443}),
    "volume": ({"movable": False}, {"movable": True}),
    "webhook": (
        {"secret": {"secret": "s", "key": "k"}, "wakes": ENQUEUED_KEYS},
        {"secret": {"secret": "s", "key": "k"}, "replaySeconds": 20, "wakes": ENQUEUED_KEYS},
    ),
    "alert": ({"to": [{"mail": "a@b.invalid"}]}, {"to": [{"mail": "a@b.invalid"}], "repeatHours": 1}),
    "node-service": (
        {"pools": "all", "job": {"command": ["ship"], "requirements": {"requiredCapacity": 1}}},
        {"pools": "all", "nodes": "a=b", "job": {"command": ["ship", "-v"], "requirements": {"requiredCapacity": 1}}},
    ),
    "spare-pool": (
        {"pool": "local", "targetCount": 1, "shape": {"instanceType": "m", "region": "r"}},
        {"pool": "local", "targetCount": 3, "shape": {"instanceType": "m", "region": "r"}},
    ),
}


def apply(store: Store, ref: Ref, spec: dict[str, Any], manager: str = "rmctl", **metadata: Any) -> tuple[str, ...]:
    """Apply the spec as the given field manager and return the warnings."""
    metadata = {"name": ref.name, **({"project": ref.project} if ref.project else {}), **metadata}
    submission = read({"apiVersion": "rmctl/v1", "kind": ref.kind, "metadata": metadata, "spec": spec})

    def write(tx: Any) -> tuple[str, ...]:
        (written,) = batch.apply(tx, [submission], WriteOptions(manager, force=True))
        undo.audit.record_write(tx, ANA, written.resource, written.outcome, spec_changed=written.spec_changed)
        return written.warnings

    return store.write(write)


def set_ready(store: Store, ref: Ref, *, ready: bool = True, message: str = "") -> None:
    """Set the Ready condition for the current generation, as its controller would."""
    ready_condition = condition("Ready", ready, "Tested", message)

    def write(tx: Any) -> None:
        live = resources.get(tx, ref)
        resources.replace_status(tx, live, live.status.model_copy(update={"conditions": (ready_condition,)}))

    store.write(write)


def run_undo(store: Store, ref: Ref, to: int | None = None, current: int | None = None) -> Any:
    """Undo, and return the restored generation number and the write result."""
    ((step, written),) = store.write(
        lambda tx: undo.undo_all(tx, [UndoRequest(ref, to, current)], WriteOptions("rmctl"), ANA)
    )
    return step.target.number, written


def state(store: Store, ref: Ref) -> tuple[Any, ...]:
    """Return the spec, the labels, and each field manager's owned and last-applied fields."""
    with store.read() as tx:
        resource = resources.get(tx, ref)
        owners = managed_fields.everything(tx, resource.uid)
        ownership = {name: {part: fields for part, fields in owned.items() if fields} for name, owned in owners.items()}
        return resource.document, dict(resource.labels), ownership


@pytest.fixture
def fleet(tmp_path: Path, clock: FakeClock) -> Iterator[Store]:
    """A store with a pool and a secret."""
    with closing(Store.open(tmp_path, clock, WATCHES)) as store:
        store.write(lambda tx: resources.create(tx, Ref("pool", "local"), a_pool()))
        store.write(lambda tx: secrets.put(tx, "default", "s", "k", "digest"))
        store.write(lambda tx: meta.put(tx, EXPERIMENTS, [NODE_SERVICES]))
        yield store


def test_every_kind_with_history_has_a_test_case() -> None:
    written = {kind.name for kind in registry.KINDS if kind.name not in generations.WITHOUT_HISTORY}
    assert written == CHANGES.keys()


@pytest.mark.parametrize("kind", CHANGES)
def test_undo_restores_the_spec_and_both_managers_field_ownership(fleet: Store, kind: str) -> None:
    before, after = CHANGES[kind]
    namespaced = registry.BY_NAME[kind].namespaced
    ref = Ref(kind, "local" if kind in ("pool", "spare-pool") else "one", "default" if namespaced else "")
    apply(fleet, ref, before)
    apply(fleet, ref, before, "ci", labels={"by": "ci"})
    set_ready(fleet, ref)
    original = state(fleet, ref)
    apply(fleet, ref, after)
    changed = state(fleet, ref)
    assert changed != original

    number, written = run_undo(fleet, ref)

    assert state(fleet, ref) == original
    assert (number, written.resource.generation - number) == (written.resource.generation - 2, 2)
    apply(fleet, ref, after)
    assert state(fleet, ref) == changed


def apply_generations(store: Store, ref: Ref, count: int) -> None:
    """Apply generations 1 to `count` and mark each as ready."""
    for number in range(1, count + 1):
        apply(store, ref, a_bundle(a_job_entry(command=["sleep", str(number)])))
        set_ready(store, ref)


def test_the_hint_names_the_previous_generation_if_it_never_became_ready(fleet: Store) -> None:
    for seconds in ("1", "2", "3"):
        apply(fleet, SITE, a_bundle(a_job_entry(command=["sleep", seconds])))
    with pytest.raises(Problem) as refusal:
        run_undo(fleet, SITE)
    assert refusal.value.hint.startswith(f"to revert to the previous spec anyway: rmctl undo {SITE} --to 2;")


def test_repeated_undo_goes_further_back_and_skips_failed_generations(fleet: Store) -> None:
    apply_generations(fleet, SITE, 2)
    apply(fleet, SITE, a_bundle(a_job_entry(command=["sleep", "3"])))
    set_ready(fleet, SITE, ready=False, message="exit 1")
    apply(fleet, SITE, a_bundle(a_job_entry(command=["sleep", "4"])))
    assert run_undo(fleet, SITE)[0] == 2
    set_ready(fleet, SITE)
    assert run_undo(fleet, SITE)[0] == 1
    set_ready(fleet, SITE)
    with pytest.raises(Problem, match="has no generation to revert to: each earlier one is identical"):
        run_undo(fleet, SITE)
    assert run_undo(fleet, SITE, to=4)[0] == 4
    with fleet.read() as tx:
        history = history_document(tx, SITE)["items"]
    assert [(item["generation"], item.get("repeats"), item.get("problem"), "undoneBy" in item) for item in history] == [
        (7, 4, None, False),
        (6, 1, None, True),
        (5, 2, None, True),
        (4, None, None, True),
        (3, None, "exit 1", True),
        (2, None, None, True),
        (1, None, None, False),
    ]


def test_an_undo_is_in_progress_until_a_later_generation_is_ready(fleet: Store, clock: FakeClock) -> None:
    def expect(in_progress: list[int], outcome: str) -> None:
        with fleet.read() as tx:
            history, rows = history_document(tx, SITE)["items"], list_changes(tx, resources.get(tx, SITE))
        assert [item["generation"] for item in history if item.get("undoInProgress")] == in_progress
        assert next(row.outcome for row in rows if row.generation == 3) == f"became ready, {outcome}"

    apply_generations(fleet, SITE, 3)
    run_undo(fleet, SITE)
    expect([3], "being undone by ana")
    apply(fleet, SITE, {**a_bundle(a_job_entry(command=["sleep", "2"])), "priority": 1})
    expect([3], "being undone by ana")
    set_ready(fleet, SITE)
    expect([], "undone by ana")
    set_ready(fleet, SITE, ready=False)
    expect([], "undone by ana")
    clock.time += 1
    run_undo(fleet, SITE, to=1)
    expect([5, 4, 2], "undone by ana")


def test_a_restart_is_not_undone(fleet: Store) -> None:
    apply_generations(fleet, SITE, 2)
    restarted = {**a_bundle(a_job_entry(command=["sleep", "2"])), "restartedAt": "2026-01-01T00:00:00Z"}
    apply(fleet, SITE, restarted)
    set_ready(fleet, SITE)
    number, written = run_undo(fleet, SITE)
    assert (number, written.resource.document["restartedAt"]) == (1, "2026-01-01T00:00:00Z")


def test_reapplying_an_undone_spec_returns_a_warning(fleet: Store, clock: FakeClock) -> None:
    apply_generations(fleet, SITE, 2)
    run_undo(fleet, SITE)
    clock.time += 300
    undone = a_bundle(a_job_entry(command=["sleep", "2"]))
    assert apply(fleet, SITE, undone) == ("this reapplies generation 2, which ana began to roll back 5m ago",)
    assert apply(fleet, SITE, a_bundle(a_job_entry(command=["sleep", "5"]))) == ()
    assert apply(fleet, SITE, undone) == ()


def test_undo_restores_the_kubectl_last_applied_annotation(fleet: Store) -> None:
    for number in (1, 2):
        spec = a_bundle(a_job_entry(command=["sleep", str(number)]))
        apply(fleet, SITE, spec, "kubectl-client-side-apply", annotations={LAST_APPLIED: f"file {number}", "a": "b"})
        set_ready(fleet, SITE)
    written = run_undo(fleet, SITE)[1]
    assert written.resource.annotations == {LAST_APPLIED: "file 1", "a": "b"}
    assert state(fleet, SITE)[2]["kubectl-client-side-apply"]["annotations"] == written.resource.annotations


def test_ten_generations_are_retained(fleet: Store) -> None:
    apply_generations(fleet, SITE, 13)
    with fleet.read() as tx:
        retained = generations.of(tx, resources.get(tx, SITE).uid)
    assert [generation.number for generation in retained] == list(range(13, 3, -1))
    with pytest.raises(
        Problem, match=r"generation 3 is not in the history; available generations: 12, 11, 10, 9, 8, 7, 6, 5, 4$"
    ):
        run_undo(fleet, SITE, to=3)


def release(fleet: Store, version: int, counts: range, *, ready: bool = True) -> None:
    for count in counts:
        apply(fleet, SITE, a_bundle(a_job_entry(command=["serve", str(version)], count=count)))
        if ready:
            set_ready(fleet, SITE)


def test_scaling_does_not_use_up_the_history_and_is_still_undone_first(fleet: Store) -> None:
    release(fleet, 1, range(1, 2))
    release(fleet, 2, range(1, 14))
    assert run_undo(fleet, SITE)[0] == 13
    assert run_undo(fleet, SITE, to=1)[1].resource.document["jobs"][0]["command"] == ["serve", "1"]


def test_an_undo_after_many_unready_counts_stays_in_the_release(fleet: Store) -> None:
    release(fleet, 1, range(1, 2))
    release(fleet, 2, range(1, 2), ready=False)
    release(fleet, 2, range(2, 4))
    release(fleet, 2, range(4, 16), ready=False)
    assert run_undo(fleet, SITE)[0] == 4


def test_ten_releases_are_retained(fleet: Store) -> None:
    for version in range(12):
        release(fleet, version, range(1, 4), ready=False)
    with fleet.read() as tx:
        retained = generations.of(tx, resources.get(tx, SITE).uid)
    assert [generation.number for generation in retained] == [*range(36, 26, -1), *range(25, 6, -3)]


def test_an_undo_retains_the_generation_with_the_digests_that_it_restores(fleet: Store) -> None:
    apply_generations(fleet, SITE, 10)
    run_undo(fleet, SITE, to=1)
    with fleet.read() as tx:
        assert generations.of(tx, resources.get(tx, SITE).uid)[-1].number == 1


def test_nothing_is_written_if_one_resource_cannot_be_restored(fleet: Store) -> None:
    """The previous spec of `site` refers to a deleted pool."""
    cloud, other = Ref("pool", "cloud"), SITE._replace(name="other")
    fleet.write(lambda tx: resources.create(tx, cloud, a_pool()))
    apply(fleet, SITE, {**a_bundle(), "pool": "cloud"})
    set_ready(fleet, SITE)
    apply(fleet, SITE, a_bundle())
    apply_generations(fleet, other, 2)
    fleet.write(lambda tx: resources.request_deletion(tx, resources.get(tx, cloud)))
    before = state(fleet, other)
    requests = [UndoRequest(other), UndoRequest(SITE)]
    with pytest.raises(Problem, match='pool "cloud" not found'):
        fleet.write(lambda tx: undo.undo_all(tx, requests, WriteOptions("rmctl"), ANA))
    assert state(fleet, other) == before

    fleet.write(lambda tx: undo.undo_all(tx, [*requests, UndoRequest(cloud)], WriteOptions("rmctl"), ANA))
    assert state(fleet, SITE)[0]["pool"] == "cloud"


def test_undo_warns_about_a_changed_template(fleet: Store, clock: FakeClock) -> None:
    web = Ref("template", "web", "default")
    apply(fleet, web, {"command": ["sleep", "1"]})
    for number in (1, 2):
        apply(fleet, SITE, a_bundle(a_job_entry(env={"N": str(number)}, template="web")))
        set_ready(fleet, SITE)
        clock.time += 1
    assert run_undo(fleet, SITE)[1].warnings == ()
    apply(fleet, web, {"command": ["sleep", "2"]})
    set_ready(fleet, SITE)
    assert run_undo(fleet, SITE, to=2)[1].warnings == (
        "template/web has changed since generation 2; run rmctl undo template/web",
    )


def test_a_deleted_resource_can_be_restored_within_a_day(fleet: Store, clock: FakeClock) -> None:
    apply(fleet, SITE, a_bundle(), labels={"team": "web"})
    apply_generations(fleet, SITE, 2)
    before = state(fleet, SITE)
    fleet.write(lambda tx: resources.request_deletion(tx, resources.get(tx, SITE)))
    clock.time += generations.DELETED_RETENTION_SECONDS - 1
    assert fleet.write(lambda tx: generations.drop_deleted(tx, 10)) == 0
    number, written = run_undo(fleet, SITE)
    assert (number, written.resource.generation, written.outcome) == (3, 4, "created")
    assert state(fleet, SITE) == before

    fleet.write(lambda tx: resources.request_deletion(tx, resources.get(tx, SITE)))
    clock.time += generations.DELETED_RETENTION_SECONDS
    with pytest.raises(Problem, match="not found in project default, and was not deleted within the last day"):
        run_undo(fleet, SITE)
    assert fleet.write(lambda tx: generations.drop_deleted(tx, 10)) == 1
    with fleet.read() as tx:
        assert generations.of(tx, written.resource.uid) == ()


def test_undo_cancels_a_pending_deletion(fleet: Store) -> None:
    apply_generations(fleet, SITE, 2)

    def delete(tx: Any) -> None:
        live = resources.get(tx, SITE)
        resources.replace_status(tx, live, live.status, finalizers=("rmctl/jobs",))
        resources.request_deletion(tx, resources.get(tx, SITE))

    fleet.write(delete)
    number, written = run_undo(fleet, SITE)
    assert (number, written.resource.generation, written.resource.deleting) == (2, 2, False)


@pytest.mark.parametrize(
    ("undo_request", "error"),
    [
        (UndoRequest(SITE, to=2), "is already at generation 2"),
        (UndoRequest(SITE, to=9), "generation 9 is not in the history; available generations: 1"),
        (UndoRequest(SITE, to=1, expected_generation=1), "is now at generation 2, so it was not reverted"),
        (UndoRequest(Ref("job", "site.primary.web", "default")), "is managed by its bundle"),
        (UndoRequest(Ref("drain", "n")), "drains have no history and cannot be undone"),
        (UndoRequest(Ref("pool", "local")), "has no earlier generation"),
        (
            UndoRequest(Ref("bundle", "x", "default")),
            "not found in project default, and was not deleted within the last day",
        ),
    ],
)
def test_a_rejected_undo_reports_the_reason(fleet: Store, undo_request: UndoRequest, error: str) -> None:
    apply_generations(fleet, SITE, 2)
    with pytest.raises(Problem) as raised:
        fleet.write(lambda tx: undo.undo_all(tx, [undo_request], WriteOptions("rmctl"), ANA))
    assert error in raised.value.message


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ([], "expected an object with resources, dryRun"),
        ({"resources": []}, "resources: expected a list of 1 to 5000 objects"),
        ({"resources": [{"kind": "bundle"}]}, "resources[0].name: expected a string"),
        ({"resources": [{"kind": "x", "name": "a"}]}, 'resources[0].kind: unknown kind "x"'),
        ({"resources": [{"kind": "pool", "name": "a", "to": 0}]}, "resources[0].to: expected a generation"),
        ({"resources": [{"kind": "pool", "name": "a"}] * 2}, "resources: must not contain duplicates"),
        ({"resources": [{"kind": "pool", "name": "a", "of": 1}]}, "resources[0]: unknown field of"),
        ({"resources": [{"kind": "pool", "name": "a"}], "dryRun": "All"}, "dryRun: expected true or false"),
    ],
)
def test_bad_requests_name_the_field(body: Any, error: str) -> None:
    with pytest.raises(Problem) as raised:
        undo.read_undo_requests(body)
    assert error in raised.value.message


def test_a_generation_that_failed_after_becoming_ready_is_still_an_undo_target(fleet: Store, clock: FakeClock) -> None:
    apply_generations(fleet, SITE, 1)
    clock.time += 60
    set_ready(fleet, SITE, ready=False, message="node lost")
    with fleet.read() as tx:
        (item,) = history_document(tx, SITE)["items"]
    assert (item["readyTime"], item["time"], item["problem"]) == (item["time"], "1970-01-01T00:16:40Z", "node lost")
    apply(fleet, SITE, a_bundle(a_job_entry("other")))
    assert run_undo(fleet, SITE)[0] == 1
