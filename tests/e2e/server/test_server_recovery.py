"""A server's scheduled backup is enough to replace its machine."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fixtures.processes import fleet_without_server  # noqa: F401
from tests.support import postgres
from tests.support.fleet import SLEEPER, Fleet, Process
from tests.support.restic import PASSWORD, an_s3_server, create_repository, damage_packs
from tests.support.waiting import until
from tests.support.web_hook import a_hook

pytestmark = pytest.mark.needs("restic")
WITH_SECRET = SLEEPER.replace("NAME", "shop").replace(
    "      requirements", "      secretEnv: {WORD: {secret: shop, key: word}}\n      requirements"
)


@pytest.fixture
def s3() -> Iterator[str]:
    with an_s3_server() as url:
        yield url


def settings(directory: Path, to: object, more: str = "") -> tuple[str, str]:
    (directory / "password").write_text(PASSWORD)
    (directory / "server.toml").write_text(f'[backup]\nto = "{to}"\npasswordFile = "{directory}/password"\n{more}')
    return "--config", str(directory / "server.toml")


def stop(server: Process) -> None:
    server.popen.terminate()
    server.popen.wait()


def facts(fleet: Fleet) -> dict:
    return json.loads(fleet.rmctl("doctor", "-o", "json").out)["facts"]


@pytest.mark.parametrize(
    "storage", ["path", pytest.param("s3-and-postgres", marks=[pytest.mark.night, pytest.mark.needs("postgres")])]
)
def test_a_wiped_server_is_restored_with_its_credentials_and_secrets(
    fleet: Fleet, tmp_path: Path, storage: str, request: pytest.FixtureRequest
) -> None:
    to, old_store, new_store = str(tmp_path / "repository"), (), ()
    if storage == "path":
        create_repository(Path(to))
    else:
        to = f"s3:{request.getfixturevalue('s3')}/backups/server"
        fleet.environment |= {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
        old_store, new_store = (("--store", postgres.shared().create()) for _ in range(2))
    server = fleet.server("--agents", "tls://127.0.0.1:0", *old_store)
    address = json.loads(fleet.rmctl("server", "status", "-o", "json").out)["agents"][1]
    fleet.agent("box", "--server", address)
    assert fleet.rmctl("secret", "set", "shop", "word", stdin="plum").code == 0
    assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=WITH_SECRET).code == 0
    stop(server)
    flags = ("--agents", address, *settings(tmp_path, to))
    server = fleet.server(*flags, *old_store)
    assert until(lambda: facts(fleet)["lastBackup"])["where"] == to
    stop(server)
    for path in fleet.directory.iterdir():
        if path.name != "agents":
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    restored = fleet.rmctl("restore", "--from", to, "--password-file", str(tmp_path / "password"), *new_store)
    assert (restored.code, " restored from snapshot " in restored.out) == (0, True), restored.err
    assert not list(fleet.directory.glob("re*-*"))
    assert (fleet.directory / "secrets/key").stat().st_mode & 0o777 == 0o600
    fleet.server(*flags, *new_store)
    assert fleet.rmctl("wait", "node/box").code == fleet.rmctl("resume", "server").code == 0
    script = WITH_SECRET.replace("1000", "2000")
    assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=script).code == 0
    assert fleet.rmctl("exec", "shop/main", "--", "sh", "-c", "test $WORD = plum").code == 0


def test_a_failed_restore_changes_nothing_and_a_replaced_server_is_kept(fleet: Fleet, tmp_path: Path) -> None:
    repository, password = tmp_path / "repository", tmp_path / "password"
    create_repository(repository)
    server = fleet.server(*settings(tmp_path, repository))
    assert fleet.rmctl("secret", "set", "shop", "word", stdin="plum").code == 0
    until(lambda: facts(fleet)["lastBackup"])
    stop(server)
    restore = ("restore", "--from", str(repository), "--password-file", str(password))
    before = sorted(fleet.directory.rglob("*"))
    assert fleet.rmctl(*restore, "--verify-only").code == 0
    shutil.copytree(repository, tmp_path / "damaged")
    damage_packs(tmp_path / "damaged")
    for arguments, code, message in (
        (restore, 5, "use --replace"),
        ((*restore, "--snapshot", "0123abcd"), 2, "has no good snapshot 0123abcd\nhint: the latest are "),
        ((*restore[:-1], str(tmp_path / "server.toml"), "--replace"), 5, "wrong password"),
        ((*restore, "--from", str(tmp_path / "damaged"), "--replace"), 5, "restic restore on "),
        ((*restore, "--from", str(tmp_path / "damaged"), "--verify-only"), 5, "try an older backup with --snapshot"),
        ((*restore, "state.db"), 2, "either FILE or --from"),
        (restore[:3], 2, "--from needs --password-file"),
    ):
        result = fleet.rmctl(*arguments)
        assert (result.code, message in result.err) == (code, True), result.err
        assert sorted(fleet.directory.rglob("*")) == before

    assert fleet.rmctl(*restore, "--replace").code == 0
    (aside,) = fleet.directory.glob("replaced-*")
    assert sorted(path.name for path in aside.iterdir()) == ["secrets", "state.db"]


def test_a_failing_backup_is_reported_by_doctor_and_by_an_alert(fleet: Fleet, tmp_path: Path) -> None:
    fleet.environment.pop("AWS_ACCESS_KEY_ID", None)
    to = "s3:http://127.0.0.1:1/backups"
    fleet.server(*settings(tmp_path, to, "maxAgeHours = 0.000001"))
    error = f"{to} needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment"
    error += ", or for a server, in backup.keysFile"
    until(lambda: fleet.rmctl("doctor").out, lambda out: f"the scheduled backup failed: {error}" in out)
    with a_hook() as (url, calls):
        assert fleet.rmctl("secret", "set", "chat", "hook", stdin=url).code == 0
        spec = {"to": [{"url": {"secret": "chat", "key": "hook"}}], "scope": "all"}
        alert = {"apiVersion": "rmctl/v1", "kind": "alert", "metadata": {"name": "ops"}, "spec": spec}
        assert fleet.rmctl("apply", "-f", "-", stdin=json.dumps(alert)).code == 0
        _, body = calls.get(timeout=60)
    assert [(item["resource"], item["condition"]) for item in body["items"]] == [("server/server", "BackupOverdue")]
    assert body["text"].endswith(f"{error}\n  rmctl doctor")
