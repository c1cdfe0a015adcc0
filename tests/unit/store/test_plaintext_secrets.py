"""On PostgreSQL, a secret's plain-text file is removed unless it may be the only copy."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest

from rmctl.cli.server import cluster, settings
from rmctl.controllers.runtime.membership import Membership
from rmctl.store.auth import certificates, secrets
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.cluster import servers
from rmctl.store.cluster.plaintext_secrets import remove_superseded
from rmctl.store.cluster.postgres.restore import restore
from rmctl.store.cluster.sealed_secrets import SealedSecrets, SealingKey
from rmctl.store.db import meta
from rmctl.store.maintenance import backups, epochs
from tests.support import postgres
from tests.support.waiting import until

pytestmark = pytest.mark.needs("postgres")
WORD = ("default", "shop", "word")
ACCOUNT = (certificates.PROJECT, "account-1", certificates.KEY)
FILES = ["secrets/_edge/account-1.json", "secrets/default/shop.json"]


class Site:
    """A data directory and its database after `restore --store`, before the first server has started."""

    def __init__(self, store, clock):
        self.store, self.data = store, store.directory
        self.files = SecretFiles(self.data / "secrets", clock.token)
        self.sealed = SealedSecrets(store, self.data / "secrets", clock.token)
        store.write(lambda tx: meta.put(tx, epochs.NAME, 7))
        self.set(self.files, WORD, "plum")
        self.set(self.files, ACCOUNT, "account key")

    def set(self, files, secret, value):
        digest = files.put(*secret, value).scoped
        self.store.write(lambda tx: secrets.put(tx, *secret, digest))

    def join(self):
        self.store.write(self.sealed.join)

    def start(self):
        self.join()
        return self.clean_up()

    def clean_up(self):
        with self.store.read() as tx:
            remaining = remove_superseded(tx, self.data)
        assert sorted(remaining) == sorted(self.data.rglob("*.json*"))
        return [str(path.relative_to(self.data)) for path in remaining]

    def values(self):
        return [self.sealed.value(*WORD), self.sealed.value(*ACCOUNT)]


@pytest.fixture
def site(tmp_path, clock):
    with closing(postgres.open_store(postgres.emptied(), tmp_path / "data", clock)) as store:
        yield Site(store, clock)


def test_files_are_removed_only_after_their_values_are_in_the_database(site):
    key = (site.data / "secrets/key").read_bytes()
    assert site.clean_up() == FILES
    assert (site.start(), site.start(), site.values()) == ([], [], ["plum", "account key"])
    assert {path.name: path.read_bytes() for path in (site.data / "secrets").iterdir()} == {"key": key}


@pytest.mark.parametrize("copy", ["replaced-5/secrets", "restoring-x/secrets", "backups/staged/secrets"])
def test_an_upgraded_server_removes_rotated_deleted_and_temporary_files_in_every_copy(site, copy):
    site.set(site.files, ("lab", "old.json", "token"), "deleted later")
    site.join()
    site.set(site.sealed, WORD, "quince")
    site.store.write(lambda tx: secrets.remove(tx, "lab", "old.json"))
    (site.data / "secrets/default/cart.json.new").write_text('{"word": "pl')
    shutil.copytree(site.data / "secrets", site.data / copy)
    assert (site.start(), site.values()) == ([], ["quince", "account key"])


@pytest.mark.parametrize("key", [None, "another key"], ids=["missing", "wrong"])
def test_nothing_is_removed_until_the_right_key_is_back(site, key):
    site.files.put("default", "unlisted", "word", "pear")
    path = site.data / "secrets/key"
    right = path.read_bytes()
    path.unlink()
    if key:
        path.write_text(key)
    assert site.start() == site.start() == [*FILES, "secrets/default/unlisted.json"]
    path.write_bytes(right)
    assert (site.start(), site.values()) == ([], ["plum", "account key"])


def test_only_the_value_that_the_database_lacks_stays_until_it_is_set_again(site):
    newer = ("default", "shop", "newer")
    site.set(site.files, newer, "in the backup")
    site.files.put(*newer, "set after the backup")
    assert (site.start(), site.files.values("default", "shop")) == (FILES[1:], {"newer": "set after the backup"})
    site.set(site.sealed, newer, "rotated")
    assert site.clean_up() == []


def test_a_file_outlives_a_damaged_or_outdated_value_and_repairs_it(site):
    site.join()
    site.sealed.put(*ACCOUNT, "outdated")
    site.store.write(lambda tx: meta.put(tx, SealingKey(site.files.derive).entry(*WORD), "A" * 40))
    assert site.clean_up() == FILES
    assert (site.start(), site.values()) == ([], ["plum", "account key"])


def test_a_starting_server_does_not_undo_a_rotation_in_progress(site, clock):
    site.join()
    Membership(site.store, clock, servers.Server(site.store.server, "other", "", "", clock.now())).renew()
    digest = site.sealed.put(*WORD, "quince").scoped
    site.start()
    site.store.write(lambda tx: secrets.put(tx, *WORD, digest))
    assert (site.clean_up(), site.sealed.value(*WORD)) == ([], "quince")


def test_the_files_of_another_database_stay(site):
    SecretFiles(site.data / "replaced-5/secrets", lambda: "another key").put(*WORD, "theirs")
    assert site.start() == ["replaced-5/secrets/default/shop.json"]
    site.files.put("default", "unlisted", "word", "pear")
    site.store.write(lambda tx: meta.remove(tx, epochs.NAME))
    assert site.start() == ["secrets/default/unlisted.json", "replaced-5/secrets/default/shop.json"]


@pytest.mark.parametrize("text", ["{", "[]"])
def test_a_damaged_file_does_not_stop_the_cleanup(site, text):
    (site.data / "secrets/default/broken.json").write_text(text)
    assert site.start() == ["secrets/default/broken.json"]


def test_a_running_server_removes_a_remaining_file_once_its_secret_is_set(site, tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "SECRET_FILES_SECONDS", 0.02)
    site.files.put(*WORD, "set after the backup")
    shutil.copytree(site.data / "secrets", tmp_path / "second/secrets")
    flags = {"data": str(tmp_path / "second"), "store": site.store.url}
    second = cluster.Cluster(settings.read(flags, environment={}), lambda: None)
    with closing(second.store):
        assert [path.name for path in (tmp_path / "second").rglob("*.json")] == ["shop.json"]
        site.set(site.sealed, WORD, "quince")
        until(lambda: not (tmp_path / "second/secrets/default").exists())
        second.leave()


@pytest.mark.parametrize("is_sealed", [True, pytest.param(False, marks=pytest.mark.night)])
def test_a_restore_writes_only_the_files_that_the_database_needs(site, tmp_path, is_sealed):
    if is_sealed:
        site.join()
    snapshot, new = tmp_path / "snapshot", tmp_path / "new"
    backups.stage(site.store.engine, site.data, snapshot)
    assert [path.name for path in (snapshot / "secrets").iterdir()] == ["key"]
    shutil.copytree(site.data / "secrets", snapshot / "secrets", dirs_exist_ok=True)  # as in an earlier snapshot
    url = postgres.shared().create()
    restore(snapshot / "state.db", url, new, by="ada", now=9.0, snapshot="snapshot 1", companions=snapshot)
    written = sorted(str(path.relative_to(new)) for path in (new / "secrets").rglob("*") if path.is_file())
    assert written == [*([] if is_sealed else FILES), "secrets/key"]
