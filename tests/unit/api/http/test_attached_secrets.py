"""Secret values that are sent with a batch: revisions, ownership, undo and retention."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import update

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch, undo
from rmctl.api.http.operations.undo_step import UndoRequest
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import attached_secrets
from rmctl.api.http.resources.writes import WriteResult
from rmctl.api.http.services import Caller
from rmctl.controllers.runtime.housekeeping import Housekeeping, Retention
from rmctl.resources.kinds.bundle import BundleStatus, Rollout
from rmctl.resources.kinds.rollout import LastGood, RolloutCause
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth import earlier_values, secret_retention, secrets
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.cluster.sealed_secrets import SealedSecrets
from rmctl.store.db.tables import resources as resources_table
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import generations
from rmctl.store.store import Store
from tests.support import postgres
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.stores import bypass_writer, open_store

ANA = Caller("ana")
NAME = "shop-compose"
SHOP = Ref("bundle", "shop", "default")


class Server:
    """The store and secret files, with the steps of the batch route."""

    def __init__(self, store: Store, clock: FakeClock, files: SecretFiles) -> None:
        self.store, self.clock, self.files = store, clock, files

    def apply(self, values: dict[str, str], *, project: str = "default", force: bool = False) -> WriteResult:
        """A key whose name begins with SETTING is unmasked."""
        variables = {key: {"secret": NAME, "key": key, "mask": not key.startswith("SETTING")} for key in values}
        metadata = {"name": "shop", "project": project}
        spec = a_bundle(a_job_entry(secretEnv=variables))
        document = read({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": metadata, "spec": spec})
        submissions = attached_secrets.attach([{"document": 0, "name": NAME, "values": values}], [document], self.files)
        options = WriteOptions("rmctl", force=force)
        unstored = attached_secrets.list_unstored(submissions, self.files)
        with self.store.read() as tx:
            earlier = attached_secrets.read_earlier(
                attached_secrets.list_replaced(tx, submissions, unstored), self.files
            )
        (written,) = self.store.write(lambda tx: batch.apply(tx, submissions, options, audited=ANA))
        self.store.write(lambda tx: attached_secrets.mark(tx, unstored, earlier))
        attached_secrets.store_values(unstored, earlier, self.files)
        return written

    def observe(self, *, last_good: int | None = None) -> None:
        """Write the bundle's status: its rollout has finished, unless it is still replacing `last_good`."""

        def write(tx: Tx) -> None:
            bundle = resources.get(tx, SHOP)
            cause = None if last_good is None else RolloutCause(last_good=LastGood(generation=last_good))
            status = BundleStatus(observed_generation=bundle.generation, rollout=Rollout(cause=cause))
            resources.replace_status(tx, bundle, status)

        self.store.write(write)

    def undo(self, to: int) -> tuple[dict[str, str], list[str]]:
        """Return the restored spec's revisions by variable, and the warnings."""
        request = UndoRequest(SHOP, to)
        ((_, written),) = self.store.write(lambda tx: undo.undo_all(tx, [request], WriteOptions("rmctl"), ANA))
        revisions = {name: source.revision for name, source in written.resource.spec.jobs[0].secret_env.items()}
        return revisions, [warning.partition(";")[0] for warning in written.warnings]

    def values_after_housekeeping(self) -> set[str]:
        Housekeeping(self.store, self.clock, Retention(), (), self.files).run_due()
        return set(self.files.values("default", NAME).values())

    def set_by_hand(self, key: str, value: str) -> None:
        digest = self.files.put("default", NAME, key, value).scoped
        self.store.write(lambda tx: secrets.put(tx, "default", NAME, key, digest))

    def digest(self, value: str) -> str:
        return self.files.digest("default", value).scoped

    def keys_after(self, seconds: float) -> tuple[str, ...]:
        """Run the daily sweep `seconds` later, and return the default project's remaining keys."""
        self.clock.time += seconds
        housekeeping = Housekeeping(self.store, self.clock, Retention(), (), self.files)
        housekeeping.sweep()
        housekeeping.delete_retired_values()
        with self.store.read() as tx:
            indexed = {entry.key for entry in earlier_values.list_with_current(tx) if entry.project == "default"}
            assert indexed == set(self.files.keys("default", NAME))
            return tuple(entry.key for entry in secrets.list_all(tx, "default"))


@pytest.fixture(params=["files", pytest.param("encrypted", marks=pytest.mark.needs("postgres"))])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    clock, directory = FakeClock(), tmp_path / "secrets"
    if request.param == "files":
        store, files = open_store(tmp_path, clock), SecretFiles(directory, clock.token)
    else:
        store = postgres.open_store(postgres.emptied(), tmp_path, clock)
        files = SealedSecrets(store, directory, clock.token)
    with closing(store):
        store.write(lambda tx: resources.create(tx, Ref("pool", "local"), a_pool()))
        yield Server(store, clock, files)


def test_only_changed_keys_are_set_and_each_reference_gets_its_revision(server: Server) -> None:
    assert server.apply({"A": "one", "B": "two"}).secret == (NAME, ("A", "B"))
    repeated = server.apply({"A": "one", "B": "two"})
    assert (repeated.outcome, repeated.secret) == ("unchanged", None)
    written = server.apply({"A": "one", "B": "three"})
    assert written.secret == (NAME, ("B",))
    revisions = {name: variable.revision for name, variable in written.resource.spec.jobs[0].secret_env.items()}
    assert revisions == {"A": server.digest("one"), "B": server.digest("three")}


@pytest.mark.parametrize(("value", "outcome"), [("new", "configured"), ("old", "unchanged")])
def test_an_apply_that_stored_only_its_value_is_completed_or_reverted(server: Server, value: str, outcome: str) -> None:
    server.apply({"A": "old"})
    server.files.put("default", NAME, "A", "new")
    written = server.apply({"A": value})
    assert (written.outcome, written.secret) == (outcome, (NAME, ("A",)))
    assert server.files.value("default", NAME, "A") == value
    assert any("running jobs may have another value for A" in text for text in written.warnings) == (value == "old")


def revision_of(written: WriteResult) -> str:
    return written.resource.spec.jobs[0].secret_env["A"].revision


def test_equal_values_have_different_revisions_in_different_projects(server: Server) -> None:
    assert len({revision_of(server.apply({"A": "same"}, project=project)) for project in ("default", "lab")}) == 2


def test_a_revision_from_an_earlier_release_lasts_until_its_value_changes(server: Server) -> None:
    earlier = server.files.derive("one")[:12]
    server.files.put("default", NAME, "A", "one")
    server.store.write(lambda tx: secrets.put(tx, "default", NAME, "A", earlier))
    server.store.write(lambda tx: secrets.mark_managed(tx, "default", NAME, "A"))
    written = server.apply({"A": "one"})
    assert (revision_of(written), written.secret) == (earlier, None)
    assert revision_of(server.apply({"A": "one"}, project="lab")) != earlier
    assert [revision_of(server.apply({"A": value})) for value in ("two", "one")] == [
        server.digest("two"),
        server.digest("one"),
    ]


def test_a_key_that_was_set_by_hand_is_overwritten_only_by_force(server: Server) -> None:
    server.set_by_hand("A", "mine")
    assert server.apply({"A": "mine"}).secret is None
    with pytest.raises(Problem, match="has a different value for A, which was set with `rmctl secret set`"):
        server.apply({"A": "theirs"})
    assert server.apply({"A": "theirs"}, force=True).secret == (NAME, ("A",))


def test_a_password_is_restored_while_the_rollout_that_replaces_it_is_unfinished(server: Server) -> None:
    server.apply({"A": "old"})
    server.observe()
    server.apply({"A": "new"})
    assert server.values_after_housekeeping() == {"old", "new"}
    server.observe(last_good=1)
    assert server.values_after_housekeeping() == {"old", "new"}
    assert server.undo(1) == ({"A": server.digest("old")}, [])
    server.observe()
    assert "old" in server.values_after_housekeeping()
    repeated = server.apply({"A": "old"})
    assert (repeated.outcome, repeated.secret, repeated.warnings) == ("unchanged", None, ())


@pytest.mark.parametrize("is_deleted_yet", [False, True])
def test_a_finished_rotation_stands_but_a_setting_is_restored(server: Server, is_deleted_yet: bool) -> None:
    server.apply({"A": "old", "SETTING": "one"})
    server.apply({"A": "new", "SETTING": "two"})
    server.observe()
    if is_deleted_yet:
        assert server.values_after_housekeeping() == {"new", "one", "two"}
    assert server.undo(1) == (
        {"A": server.digest("new"), "SETTING": server.digest("one")},
        ["secret shop-compose keeps the newer value of A, because the earlier one can no longer be restored"],
    )
    assert server.apply({"A": "old", "SETTING": "one"}).outcome == "configured"


def test_an_undo_of_nothing_but_a_finished_rotation_is_refused(server: Server) -> None:
    server.apply({"A": "old"})
    server.apply({"A": "typo"})
    server.observe()
    with pytest.raises(Problem, match=r"would change nothing: .* apply the compose file with that value") as refusal:
        server.undo(1)
    assert refusal.value.code == 409


def test_a_setting_is_deleted_with_its_generation(server: Server) -> None:
    values = [f"value {number}" for number in range(generations.RETAINED_GENERATIONS + 1)]
    for value in values:
        server.apply({"SETTING": value})
        server.observe()
    assert server.values_after_housekeeping() == set(values[1:])


@pytest.mark.parametrize(("keys", "left"), [(["A"], {"new", "one", "two"}), (None, {"new", "two"})])
def test_destroyed_values_are_not_restored(server: Server, keys: list[str] | None, left: set[str]) -> None:
    server.apply({"A": "old", "SETTING": "one"})
    server.apply({"A": "new", "SETTING": "two"})
    server.files.put("default", NAME, "A@0123456789ab", "from a restored directory")
    server.store.write(lambda tx: earlier_values.destroy(tx, server.files, "default", NAME, keys))
    assert set(server.files.values("default", NAME).values()) == left
    if keys is None:
        with pytest.raises(Problem, match=r"would change nothing: .* keeps the newer value of A, SETTING"):
            server.undo(1)
    else:
        assert server.undo(1)[0]["A"] == server.digest("new")


@pytest.mark.parametrize("server", [pytest.param("encrypted", marks=pytest.mark.needs("postgres"))], indirect=True)
def test_earlier_values_move_between_the_database_and_files(server: Server, tmp_path: Path) -> None:
    sealed, plain = server.files, SecretFiles(tmp_path / "secrets", str)
    sealed.ensure_key()
    server.store.write(sealed.join)
    server.apply({"SETTING": "one"})
    server.apply({"SETTING": "two"})
    values = sealed.values("default", NAME)
    sealed.move_to_files()
    assert (plain.values("default", NAME), sealed.values("default", NAME), len(values)) == (values, {}, 2)
    server.store.write(sealed.join)
    assert sealed.values("default", NAME) == values


def test_undoing_a_revision_that_was_set_by_hand_warns_that_the_value_stays(server: Server) -> None:
    def undo_to(generation: int) -> list[str]:
        request = UndoRequest(SHOP, generation, None)
        ((_, written),) = server.store.write(lambda tx: undo.undo_all(tx, [request], WriteOptions("rmctl"), ANA))
        return [warning.partition(";")[0] for warning in written.warnings]

    server.set_by_hand("A", "mine")
    server.set_by_hand("B", "mine")
    for source in ({"key": "A"}, {"key": "B", "revision": "1"}, {"key": "A", "revision": "2"}):
        spec = a_bundle(a_job_entry(secretEnv={"WORD": {"secret": NAME, **source}}))
        document = read({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec})
        server.store.write(lambda tx, document=document: batch.apply(tx, [document], WriteOptions("rmctl")))
    assert undo_to(1) == [f"secret {NAME} keeps the current value of A"]
    assert undo_to(2) == []


def test_a_key_is_deleted_once_undo_can_no_longer_need_it(server: Server) -> None:
    hours = 2 * secret_retention.RETENTION_SECONDS
    server.set_by_hand("MINE", "mine")
    server.apply({"OLD": "old"}, project="other")
    server.apply({"OLD": "old", "A": "0"})
    server.apply({"A": "1"})
    assert server.keys_after(hours) == ("A", "MINE", "OLD")
    for number in range(generations.RETAINED_GENERATIONS):
        server.apply({"A": f"value {number}"})
    assert server.keys_after(hours) == ("A", "MINE")
    server.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, SHOP)))
    assert server.keys_after(hours) == ("A", "MINE")
    assert server.keys_after(generations.DELETED_RETENTION_SECONDS) == ("MINE",)
    assert server.files.keys("other", NAME) == ("OLD",)


def test_the_value_of_an_apply_that_was_never_stored_is_deleted_after_an_hour(server: Server) -> None:
    server.store.write(lambda tx: secrets.mark_managed(tx, "default", NAME, "A"))
    server.files.put("default", NAME, "A", "orphan")
    assert secret_retention.collect_garbage(server.files, server.store.write) == []
    assert server.keys_after(secret_retention.RETENTION_SECONDS + 1) == ()


def test_a_key_that_is_applied_again_during_the_sweep_keeps_its_value(server: Server) -> None:
    server.store.write(lambda tx: secrets.mark_managed(tx, "default", NAME, "A"))
    server.set_by_hand("A", "same")
    server.clock.time += secret_retention.RETENTION_SECONDS + 1

    def write_then_apply(write: Callable[[Tx], Any]) -> Any:
        result = server.store.write(write)
        if result:
            server.apply({"A": "same"})
        return result

    assert secret_retention.collect_garbage(server.files, write_then_apply) == []
    assert server.files.value("default", NAME, "A") == "same"


def test_a_damaged_spec_keeps_the_keys_of_its_project(server: Server) -> None:
    server.apply({"A": "one"})
    server.store.write(lambda tx: secrets.mark_managed(tx, "default", NAME, "B"))
    server.store.write(lambda tx: secrets.mark_managed(tx, "other", NAME, "C"))
    with bypass_writer(server.store) as tx:
        tx.write(update(resources_table).where(resources_table.c.name == "shop").values(spec='{"secret":'))
    server.clock.time += secret_retention.RETENTION_SECONDS + 1
    assert secret_retention.collect_garbage(server.files, server.store.write) == [("other", NAME, "C")]


@pytest.mark.parametrize("server", ["files"], indirect=True)
@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"values": dict.fromkeys(map(str, range(10_001)), "hunter2")}, "secrets: must have at most 10000 keys"),
        ({"values": {"A": 7}}, "secrets: expected a list of"),
        ({"document": 1}, "secrets[0].document: expected the index of a document"),
        ({"name": "No"}, "secrets[0].name: expected lower-case letters"),
        ({"values": {"a/b": "hunter2"}}, "secrets[0].values.a/b: must be at most 253"),
        ({"values": {"A": "hunter2\0"}}, "secrets[0].values.A: must not contain a null character"),
    ],
)
def test_an_invalid_entry_is_rejected_without_its_value(server: Server, entry: dict[str, Any], message: str) -> None:
    document = read({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": a_bundle()})
    with pytest.raises(Problem) as raised:
        attached_secrets.attach([{"document": 0, "name": NAME, "values": {}} | entry], [document], server.files)
    assert raised.value.message.startswith(message)
    assert "hunter2" not in str(raised.value.status())
