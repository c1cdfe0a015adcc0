"""A backup file restores a server together with FILE.keys. Without them, nothing takes it for a whole backup."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.store.maintenance import key_files
from tests.support.fleet import Fleet, a_fleet
from tests.support.stores import ON_POSTGRES

SECRET = "plum-and-damson"
TLS = ("--agents", "tls://127.0.0.1:0")


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        yield fleet


def backup_finding(fleet: Fleet) -> str:
    return next(line.strip() for line in fleet.rmctl("doctor").out.splitlines() if line.split()[1:2] == ["backup"])


def keys_in(directory: Path) -> dict[Path, bytes]:
    files = (*directory.glob("secrets/**/*"), *directory.glob("tls/*"))
    return {path.relative_to(directory): path.read_bytes() for path in files if path.is_file()}


def test_a_local_backup_restores_the_secrets_and_the_ca_into_an_empty_directory(fleet: Fleet, tmp_path: Path) -> None:
    file, keys, restored = tmp_path / "monday.db", tmp_path / "monday.db.keys", tmp_path / "restored"
    fleet.server(*TLS)
    assert fleet.rmctl("secret", "set", "shop", "word", stdin=SECRET).code == 0
    assert json.loads(fleet.rmctl("backup", str(file), "-o", "json").out)["keys"] == str(keys)
    assert sorted(tmp_path.iterdir()) == [file, keys]
    assert SECRET.encode() not in file.read_bytes()
    assert keys.stat().st_mode & 0o777 == 0o600
    assert backup_finding(fleet).startswith("ok")

    result = fleet.rmctl("restore", str(file), "--data", str(restored), "-o", "json")
    assert json.loads(result.out)["missing"] == []
    assert keys_in(restored) == keys_in(fleet.directory)
    secrets = Path("secrets/key" if ON_POSTGRES else "secrets/default/shop.json")
    assert {Path("tls/ca.pem"), secrets} <= keys_in(restored).keys()
    assert {path.stat().st_mode & 0o077 for path in restored.rglob("*")} == {0}

    other = tmp_path / "tuesday.db"
    assert fleet.rmctl("backup", str(other)).code == 0
    shutil.copy(keys, key_files.path_of(other))
    value = keys_in(restored)[secrets]
    keys.write_bytes(keys.read_bytes().replace(value, value.swapcase()))
    for backup, problem in ((other, "belongs to another backup"), (file, "monday.db.keys: damaged")):
        refused = fleet.rmctl("restore", str(backup), "--data", str(tmp_path / "unused"))
        assert refused.code == 5
        assert problem in refused.err
        assert list((tmp_path / "unused").iterdir()) == []


def test_a_backup_without_its_keys_is_not_green_and_names_what_it_lacks(fleet: Fleet, tmp_path: Path) -> None:
    file = tmp_path / "monday.db"
    fleet.server()
    assert fleet.rmctl("secret", "set", "shop", "word", stdin=SECRET).code == 0
    (fleet.directory / "lock").unlink()  # to the client, the server's directory now looks like another machine's
    assert "lacks the server's secrets and CA" in fleet.rmctl("backup", str(file)).err
    assert list(tmp_path.iterdir()) == [file]
    finding = backup_finding(fleet)
    assert finding.startswith("warn")
    assert "schedule backups" in finding

    lacks = "the values of the secrets default/shop; the CA, if the server had one"
    if ON_POSTGRES:
        lacks = "secrets/key, which decrypts its secrets and CA"
    for options in (("--verify-only",), ("--data", str(tmp_path / "restored"))):
        result = fleet.rmctl("restore", str(file), *options)
        assert result.code == 0
        assert f"without {file}.keys, the backup lacks {lacks}" in result.err

    assert fleet.rmctl("secret", "delete", "shop").code == 0
    assert fleet.rmctl("backup", str(file), "--replace").code == 0
    assert backup_finding(fleet).startswith("warn" if ON_POSTGRES else "ok")  # that store always has a key
