"""The schedule, retention and guards of the server's backups, with real restic."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import boto3
import pytest

from rmctl.api.http.services import Caller
from rmctl.cli.main import main
from rmctl.cli.server.backups import RETRY_SECONDS, ServerBackups
from rmctl.cli.server.restic import Repository, host_of
from rmctl.cli.server.settings import Backup, read
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.durations import HOUR
from rmctl.resources.names import Ref
from rmctl.resources.validation import Invalid, parse
from rmctl.store import events, pauses
from rmctl.store.db import meta
from rmctl.store.errors import Refused
from rmctl.store.maintenance import backups, epochs, scheduled_backups
from tests.support.http_serving import serving
from tests.support.restic import PASSWORD, add_lock, add_snapshot, an_s3_server, create_repository, snapshots_in
from tests.support.stores import open_store

MIDNIGHT = 1_798_070_400.0


class Site(Threads):
    """A store that is backed up daily at 03:00, with a clock that the test sets."""

    def __init__(self, directory: Path, to: str = "") -> None:
        super().__init__()
        self.time, self.data, self.repository = MIDNIGHT, directory / "data", directory / "repository"
        self.password = directory / "password"
        self.password.write_text(PASSWORD)
        create_repository(self.repository)
        self.store = open_store(self.data, self)
        settings = {"to": to or str(self.repository), "passwordFile": str(self.password), "keep": {"last": 1}}
        self.old_password = directory / "old-password"
        settings["oldPasswordFile"] = str(self.old_password)
        self.backups = ServerBackups(self.store, self, self.data, parse(Backup, settings))

    def now(self) -> float:
        return self.time

    def at(self, hours: float) -> tuple[float | None, str]:
        """Poll, and return the hour of the last good backup and the latest error."""
        self.time = MIDNIGHT + hours * HOUR
        delay = self.backups.back_up_if_due()
        state = self.store.write(scheduled_backups.find)
        assert delay == (RETRY_SECONDS if state.error else None)
        return state.good_at and (state.good_at - MIDNIGHT) / HOUR, state.error


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    with closing(site.store):
        yield site


@pytest.mark.needs("restic")
def test_backups_follow_the_schedule_and_refuse_the_repository_of_another_database(site: Site) -> None:
    assert [site.at(0), site.at(2.9)] == [(0, ""), (0, "")]
    (first,) = snapshots_in(site.repository)
    site.store.write(lambda tx: (meta.put(tx, epochs.NAME, 7), pauses.hold_effects(tx, "restored", "ada")))
    assert site.at(3) == (0, "")
    site.store.write(pauses.resume_effects)
    assert [site.at(4), site.at(27)] == [(4, ""), (27, "")]
    before, recent, after = snapshots_in(site.repository)
    assert (before, after["tags"], after["hostname"].endswith(".7")) == (first, ["good"], True)

    for name, value in ((epochs.NAME, 0), ("store", "an-empty-database")):
        site.store.write(lambda tx, name=name, value=value: meta.put(tx, name, value))
        assert "holds the backups of another database" in site.at(51)[1]
        site.store.write(lambda tx: meta.put(tx, epochs.NAME, 7))
    assert snapshots_in(site.repository) == [before, recent, after]


@pytest.mark.needs("restic")
def test_retention_spares_the_last_48_hours_and_records_its_removals(site: Site) -> None:
    """restic dates a snapshot by the machine's clock."""
    host, now = host_of(site.store.write(epochs.get)), datetime.now(UTC)
    earlier = add_snapshot(site.repository, datetime(2020, 1, 1, tzinfo=UTC), host, "good")
    site.store.write(lambda tx: meta.put(tx, epochs.NAME, 7))
    host = host_of(site.store.write(epochs.get))
    old = add_snapshot(site.repository, datetime(2021, 1, 1, tzinfo=UTC), host, "good")
    recent = add_snapshot(site.repository, now - timedelta(hours=47), host, "good")
    assert site.at(0) == (0, "")
    assert [snapshot["short_id"] for snapshot in snapshots_in(site.repository)][:-1] == [earlier, recent]
    (event,) = site.store.write(lambda tx: events.list_for(tx, Ref("server", "server")))
    assert (event.type, event.message) == (
        "BackupsRemoved",
        f"removed the backups that backup.keep no longer retains: {old} (2021-01-01T00:00:00Z)",
    )


@pytest.mark.needs("restic")
def test_a_failing_backup_becomes_overdue_until_one_succeeds(site: Site) -> None:
    site.password.write_text("wrong")
    assert "wrong password" in site.at(0)[1]
    site.time += 25.9 * HOUR
    assert site.store.write(scheduled_backups.find_overdue) is None
    site.time += 0.2 * HOUR
    assert site.store.write(scheduled_backups.find_overdue).since == MIDNIGHT + 26 * HOUR
    site.password.write_text(PASSWORD)
    assert (site.at(26.2), site.store.write(scheduled_backups.find_overdue)) == ((pytest.approx(26.2), ""), None)


@pytest.mark.needs("restic")
@pytest.mark.parametrize(
    ("host", "exclusive", "minutes", "is_removed"),
    [("lost", False, 0, True), ("lost", True, 7, True), ("lost", True, 1, False), ("laptop", False, 7, False)],
)
def test_only_the_lock_of_a_lost_server_is_removed(
    site: Site, host: str, exclusive: bool, minutes: int, is_removed: bool
) -> None:
    site.store.write(lambda tx: scheduled_backups.add_lock_holder(tx, "lost"))
    add_lock(site.repository, datetime.now(UTC) - timedelta(minutes=minutes), host, exclusive=exclusive)
    good_at, error = site.at(0)
    assert (good_at == 0, "lock" in error) == (is_removed, not is_removed)


@pytest.mark.night
@pytest.mark.needs("restic")
def test_the_next_backup_changes_the_password(site: Site) -> None:
    site.old_password.write_text(PASSWORD)
    site.password.write_text("new\n")
    assert site.at(0) == (0, "")
    repository = Repository(str(site.repository), site.password)
    assert (len(repository.snapshots()), repository.opens_with(site.old_password)) == (1, False)


def test_the_workflow_database_is_staged_with_the_commits_in_its_log(site: Site, tmp_path: Path) -> None:
    with closing(sqlite3.connect(site.data / "workflows.db", isolation_level=None)) as live:
        live.executescript("PRAGMA journal_mode=WAL; CREATE TABLE steps (n); INSERT INTO steps VALUES (1)")
        backups.stage(site.store.engine, site.data, tmp_path / "staged")
    with closing(sqlite3.connect(tmp_path / "staged/workflows.db")) as staged:
        assert staged.execute("SELECT n FROM steps").fetchall() == [(1,)]


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("to", "backups", "is not a backup location"),
        ("to", "rclone:remote:path", "is not a backup location"),
        ("to", "sftp:-oProxyCommand=x:path", "is not a backup location"),
        ("keep", {"daily": 0}, "omit keep to keep every backup"),
        ("schedule", {"cron": "daily"}, "expected five fields"),
    ],
)
def test_invalid_backup_settings_are_rejected(field: str, value: object, message: str) -> None:
    with pytest.raises(Invalid) as raised:
        read({"data": "/data", "backup": {"to": "/backups", "passwordFile": "p", field: value}}, environment={})
    (error,) = map(str, raised.value.errors)
    assert (error.startswith(f"settings.backup.{field}"), message in error) == (True, True), error


@pytest.mark.needs("restic")
def test_a_repository_that_has_lost_its_config_is_not_initialized_again(site: Site) -> None:
    keys = list(site.repository.glob("keys/*"))
    (site.repository / "config").unlink()
    good_at, error = site.at(0)
    assert (good_at, list(site.repository.glob("keys/*")), "config is missing" in error) == (None, keys, True)


@pytest.mark.needs("restic")
@pytest.mark.parametrize("remains", ["keys/1", "snapshots/1"])
def test_an_s3_repository_that_has_lost_its_config_is_not_initialized_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, remains: str
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    bucket = remains.replace("/", "-")
    with an_s3_server() as url, closing((site := Site(tmp_path, f"s3:{url}/{bucket}/server")).store):
        s3 = boto3.client("s3", endpoint_url=url, region_name="us-east-1")
        s3.create_bucket(Bucket=bucket)
        s3.put_object(Bucket=bucket, Key=f"server/{remains}", Body=b"old")
        good_at, error = site.at(0)
        keys = [each["Key"] for each in s3.list_objects_v2(Bucket=bucket)["Contents"]]
    assert (good_at, keys, "config is missing" in error) == (None, [f"server/{remains}"], True)


@pytest.mark.night
@pytest.mark.needs("restic")
@pytest.mark.parametrize(
    ("key", "cause"), [("key", "The specified bucket does not exist"), ("wrong", "The access key is unknown")]
)
def test_a_missing_bucket_or_a_wrong_key_gets_one_plain_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str, cause: str
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    with an_s3_server() as url, closing((site := Site(tmp_path, to := f"s3:{url}/new-{key}/server")).store):
        with pytest.raises(Refused) as refused:
            Repository(to, site.password).snapshots()
        assert str(refused.value) == f"cannot open {to}: {cause}"
        assert site.at(0) == ((0, "") if key == "key" else (None, str(refused.value)))


@pytest.mark.needs("restic")
def test_an_admin_takes_the_backup_now_even_while_paused_and_no_older_one_is_removed(
    site: Site, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    host = host_of(site.store.write(epochs.get))
    old = add_snapshot(site.repository, datetime(2021, 1, 1, tzinfo=UTC), host, "good")
    site.store.write(lambda tx: pauses.hold_effects(tx, "moving", "ada"))
    tokens = {role: Caller(role, role) for role in ("admin", "operator")}
    with serving(store=site.store, tokens=tokens, back_up=site.backups.back_up_now) as served:

        def back_up(token: str) -> tuple[int, str]:
            monkeypatch.setenv("RMCTL_TOKEN", token)
            return main(["--server", f"http://127.0.0.1:{served.port}", "backup"]), "".join(capsys.readouterr())

        assert back_up("operator")[0] == 3
        code, output = back_up("admin")
        assert code == 0
        assert f"server backed up to {site.repository}: 0 resources, revision " in output
        first, new = snapshots_in(site.repository)
        assert (first["short_id"], new["tags"]) == (old, ["good"])

        site.password.write_text("wrong")
        code, output = back_up("admin")
        assert code == 3
        assert "the backup failed: " in output
        assert "wrong password" in site.store.write(scheduled_backups.find).error


def test_a_restored_server_takes_no_backup_on_request_until_it_is_resumed(site: Site) -> None:
    site.store.write(lambda tx: (pauses.hold_effects(tx, "", "ada"), meta.put(tx, pauses.RESTORED, {"at": tx.now})))
    with pytest.raises(Refused, match="run `rmctl resume server` first"):
        site.backups.back_up_now()
    assert list(site.repository.glob("snapshots/*")) == []


@pytest.mark.parametrize(
    ("flags", "code", "error"),
    [
        ([], 3, "this server takes no scheduled backups"),
        (["--replace"], 2, "need a FILE"),
        (["--store", "postgresql://127.0.0.1/absent"], 2, "need a FILE"),
    ],
)
def test_a_backup_without_a_file_needs_a_schedule(
    flags: list[str], code: int, error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving() as served:
        assert main(["--server", f"unix:{served.socket}", "backup", *flags]) == code
    assert error in capsys.readouterr().err


@pytest.mark.needs("restic")
def test_a_target_is_accessible_if_it_opens_or_has_no_repository_yet(site: Site, tmp_path: Path) -> None:
    repository = Repository(str(site.repository), site.password)
    repository.check_access()
    Repository(str(tmp_path / "new"), site.password).check_access()
    assert not (tmp_path / "new").exists()
    site.password.write_text("wrong")
    with pytest.raises(Refused, match="wrong password"):
        repository.check_access()
    (site.repository / "config").unlink()
    with pytest.raises(Refused, match="config is missing"):
        repository.check_access()


@pytest.mark.night
@pytest.mark.needs("restic")
def test_an_s3_target_is_accessible_unless_its_key_or_its_port_is_wrong(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    with an_s3_server() as url:
        repository = Repository(f"s3:{url}/accessible/server", site.password)
        repository.check_access()
        boto3.client("s3", endpoint_url=url, region_name="us-east-1").create_bucket(Bucket="accessible")
        repository.check_access()
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "wrong")
        with pytest.raises(Refused, match="The access key is unknown"):
            repository.check_access()
    with pytest.raises(Refused, match=r"connection refused|does not respond"):
        repository.check_access()
