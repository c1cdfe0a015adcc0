"""`rmctl restore` does not report success for a database that the server would never read."""

from __future__ import annotations

import os

import pytest

from rmctl.cli.main import main
from rmctl.store.maintenance.restore import restore
from tests.support.stores import open_store

OWNER = (4242, 4243)


@pytest.fixture
def backup(tmp_path, monkeypatch, clock):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("RM_DATA", raising=False)
    monkeypatch.delenv("RMCTL_SERVER", raising=False)
    monkeypatch.setattr("rmctl.resources.installation.SERVER_DATA", str(tmp_path / "installed"))
    open_store(tmp_path / "old", clock).close()
    return tmp_path / "old/state.db"


@pytest.mark.parametrize("server", ["remote", "installed"])
def test_replacing_nothing_in_the_default_directory_is_refused(backup, tmp_path, monkeypatch, capsys, server):
    if server == "remote":
        monkeypatch.setenv("RMCTL_SERVER", "https://head.invalid:7443")
    else:
        (tmp_path / "installed").mkdir()
    assert main(["restore", str(backup), "--replace"]) == 5
    assert "--data" in capsys.readouterr().err
    assert not (tmp_path / "rmctl").exists()

    assert main(["restore", str(backup)]) == 0
    assert f"is restored only if its data directory is {tmp_path}/rmctl" in capsys.readouterr().err


def test_the_selected_servers_directory_draws_no_warning(backup, tmp_path, capsys):
    assert main(["restore", str(backup), "--replace"]) == 0
    (tmp_path / "installed").mkdir()
    assert main(["restore", str(backup), "--replace", "--data", str(tmp_path / "installed")]) == 0
    errors = capsys.readouterr().err
    assert "is restored only if" not in errors
    assert "Next: systemctl start rmctl-server" in errors


@pytest.mark.needs("root")
def test_restored_files_belong_to_the_directorys_owner(backup, tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    os.chown(data, *OWNER)
    restore(backup, data, by="root", now=1.0)
    (backup.parent / "secrets").mkdir(exist_ok=True)
    (backup.parent / "secrets/key").write_text("key")
    restore(backup, data, by="root", now=2.0, replace=True, snapshot="latest", companions=backup.parent)
    assert (data / "secrets/key").exists()
    assert {(path.stat().st_uid, path.stat().st_gid) for path in data.rglob("*")} == {OWNER}
