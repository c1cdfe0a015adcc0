"""The manual's recovery from the loss of the server and a node ends with the newest rows."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.fixtures.databases import empty_database_site  # noqa: F401
from tests.support.database_site import BASE_BACKUP, VOLUME_PROGRAMS, DatabaseSite, a_bundle
from tests.support.restic import PASSWORD, create_repository
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS), pytest.mark.timeout(900), pytest.mark.night]
SPECS = {
    "auto": {"backup": {"dump": BASE_BACKUP}, "restoreAfterSeconds": 1},
    "fresh": {"backup": {"stop": True}},
    "restored": {"backup": {"dump": BASE_BACKUP}},
}
"""The volumes on the node that is lost. With `stop`, there is no backup until one is requested."""
YEARLY = {"schedule": {"cron": "0 0 1 6 *"}, "maxAgeHours": 9000}


def deploy(site: DatabaseSite, name: str, **job: str) -> None:
    bundle = a_bundle(persistentVolumes=True) | {"metadata": {"name": name}}
    bundle["spec"]["jobs"][0] |= job
    site.apply(bundle)
    site.insert(100, f"{name}/db")


def set_policy(site: DatabaseSite, name: str) -> None:
    create_repository(site.backups / f"default/{name}.primary.pg_data")
    spec = SPECS[name] | {"backup": {"to": str(site.backups), "secret": "backups", **YEARLY, **SPECS[name]["backup"]}}
    site.apply({"apiVersion": "rmctl/v1", "kind": "volume", "metadata": {"name": f"{name}/pg_data"}, "spec": spec})


def test_the_rows_from_after_the_servers_backup_come_back(empty: DatabaseSite, tmp_path: Path) -> None:
    site, repository, password = empty, tmp_path / "repository", tmp_path / "password"
    server = site.server()
    site.add_node("a")
    site.ok("secret", "set", "backups", "password", stdin=PASSWORD)
    for name in SPECS:
        deploy(site, name, onDisconnect="stop")
        set_policy(site, name)
    until(lambda: all(site.status(f"volume/{name}/pg_data").get("lastBackup") for name in ("auto", "restored")))
    site.add_node("b")
    deploy(site, "adopted", node="b")
    site.ok("volume", "reset", "adopted/pg_data", "--yes")

    create_repository(repository)
    password.write_text(PASSWORD)
    (tmp_path / "server.toml").write_text(f'[backup]\nto = "{repository}"\npasswordFile = "{password}"\n')
    server.popen.terminate()
    server.popen.wait()
    server = site.server("--config", str(tmp_path / "server.toml"))
    until(lambda: json.loads(site.rmctl("doctor", "-o", "json").out)["facts"]["lastBackup"])
    site.ok("wait", "node/a", "node/b")

    site.ok("volume", "adopt", "adopted/pg_data", "--yes")
    site.ok("volume", "restore", "restored/pg_data", "--yes")
    site.insert(23, "adopted/db")
    for name in SPECS:
        site.insert(23, f"{name}/db")
        site.ok("volume", "backup", f"{name}/pg_data")

    server.popen.kill()
    server.popen.wait()
    site.kill_agent("a")
    site.hosts["a"].podman("rm", "--all", "--force", "--time=0")
    for path in (path for path in site.directory.iterdir() if path.name != "agents"):
        shutil.rmtree(path) if path.is_dir() else path.unlink()

    site.ok("restore", "--from", str(repository), "--password-file", str(password))
    site.server()
    site.ok("wait", "node/b")
    site.ok("audit", "capacity")
    site.ok("resume", "server", "--yes")
    until(lambda: site.rmctl("node", "lost", "a", "--reason", "fire").code == 0)
    site.ok("volume", "adopt", "--all")
    until(lambda: site.status("volume/fresh/pg_data").get("lastBackup"))
    site.ok("volume", "restore", "bundle/fresh", "--yes")
    refused = site.rmctl("volume", "restore", "bundle/restored", "--yes")
    assert refused.code == 3, refused
    (newest,) = re.findall(r"--from (\w+)", refused.err)
    site.ok("volume", "restore", "restored/pg_data", "--from", newest, "--yes")
    names = (*SPECS, "adopted")
    assert {name: site.rows(f"{name}/db") for name in names} == dict.fromkeys(names, 123)


def test_a_database_that_was_updated_after_the_backup_keeps_running(empty: DatabaseSite, tmp_path: Path) -> None:
    site, file = empty, str(tmp_path / "backup.db")
    server = site.server()
    site.add_node("a")
    deploy(site, "shop")
    site.ok("backup", file)
    newer = a_bundle(persistentVolumes=True) | {"metadata": {"name": "shop"}}
    newer["spec"]["jobs"][0]["parameters"] = {"version": "2"}
    site.apply(newer)
    site.ok("wait", "bundle/shop")
    pid = site.status("job/shop/primary/db")["pid"]
    server.popen.terminate()
    server.popen.wait()

    site.ok("restore", file, "--replace")
    site.server()
    until(lambda: site.rmctl("audit", "capacity").out, lambda audit: "resuming downgrades it" in audit)
    site.apply(newer)
    until(lambda: site.rmctl("audit", "capacity").out, lambda audit: "resuming downgrades it" not in audit)
    site.ok("resume", "server")
    deploy(site, "after")
    assert site.rows("shop/db") == 100
    assert site.status("job/shop/primary/db")["pid"] == pid
