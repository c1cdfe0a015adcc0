"""With real engines: which copy a new server adopts, how a bundle is restored, and what deleting its files does."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.fixtures.databases import empty_database_site, filled_database_site  # noqa: F401
from tests.support.database_site import IMAGE, VOLUME_PROGRAMS, DatabaseSite, a_bundle, a_compose_file
from tests.support.restic import PASSWORD, create_repository, damage_packs
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS), pytest.mark.timeout(600), pytest.mark.night]


def replace_server(site: DatabaseSite) -> None:
    site.stop_processes()
    for path in (path for path in site.directory.iterdir() if path.name != "agents"):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    site.server()


def a_policy(site: DatabaseSite, name: str) -> dict:
    spec = {"backup": {"to": str(site.backups), "secret": "backups"}}
    return {"apiVersion": "rmctl/v1", "kind": "volume", "metadata": {"name": name}, "spec": spec}


def test_a_new_server_adopts_the_copy_that_was_current_and_not_the_newest(site: DatabaseSite) -> None:
    site.ok("volume", "reset", "shop/pg_data", "--yes")
    site.ok("volume", "adopt", "shop/pg_data", "--yes")
    site.insert(5)
    replace_server(site)
    site.add_node("a")
    site.await_state("Unclaimed")
    assert re.findall(r"unclaimed, was (\w+)", site.ok("describe", "volume/shop/pg_data")) == ["current", "retired"]
    site.ok("volume", "adopt", "--all")
    site.apply(a_compose_file())
    assert site.rows() == 1005


def test_a_copy_whose_node_joins_after_the_job_has_started_empty_is_unclaimed(site: DatabaseSite) -> None:
    real = site.status("volume/shop/pg_data")["copies"][0]["id"]
    replace_server(site)
    site.add_node("b")
    site.apply(a_compose_file())
    assert site.rows() == 0
    site.add_node("a")
    site.await_state("Unclaimed")
    assert "volume/shop/primary/pg_data" in site.rmctl("get", "resources", "--problems").out
    refused = site.rmctl("volume", "adopt", "--all", "--yes")
    listed = re.findall(r" on (\w) \([^,]+, last used 2\S+\)", refused.err)
    assert (refused.code, real in refused.err, listed) == (3, True, ["a", "b"]), refused
    site.ok("volume", "adopt", "shop/pg_data", "--copy", real, "--yes")
    assert site.rows() == 1000


def test_the_volumes_of_a_bundle_are_restored_together_or_not_at_all(empty: DatabaseSite) -> None:
    site = empty
    site.server()
    site.add_node("a")
    log = site.backups / "starts"
    log.touch()
    log.chmod(0o666)
    script = "echo $(busybox cat /data/f /cache/f) >>/log; trap exit INT; busybox sleep 999 & wait"
    mounts = {"/data": "x", "/cache": "y", "/log": str(log)}
    job = {"jobName": "app", "image": IMAGE, "command": ["/bin/sh", "-c", script], "container": {"volumes": mounts}}
    site.apply(a_bundle(volumes=["x", "y"], jobs=[job], persistentVolumes=True), "--wait")

    def write(text: str) -> None:
        site.ok("exec", "shop/app", "--", "/bin/sh", "-c", f"echo {text} >/data/f; echo {text} >/cache/f")

    write("old")
    site.ok("secret", "set", "backups", "password", stdin=PASSWORD)
    for name in ("x", "y"):
        create_repository(site.backups / f"default/shop.primary.{name}")
        site.apply(a_policy(site, f"shop/{name}"))
        until(lambda name=name: site.rmctl("volume", "backup", f"shop/{name}").code == 0)  # it may be taking its first
    write("new")
    assert site.ok("volume", "restore", "bundle/shop", "--yes").count("was restored from backup") == 2
    assert until(lambda: log.read_text().splitlines()[1:]) == ["old old"]

    until(lambda: site.status("job/shop/app")["phase"] == "running")
    write("new")
    damage_packs(site.backups / "default/shop.primary.y")
    failed = site.rmctl("volume", "restore", "bundle/shop", "--yes")
    assert (failed.code, "no volume was changed: volume/shop/primary/y" in failed.err) == (8, True), failed
    assert site.ok("exec", "shop/app", "--", "/bin/busybox", "cat", "/data/f", "/cache/f").split() == ["new", "new"]
    assert log.read_text().splitlines()[1:] == ["old old"]


def test_deleting_a_bundle_with_its_backup_policy_retires_the_data(empty: DatabaseSite, tmp_path: Path) -> None:
    site = empty
    site.server()
    site.add_node("a")
    (tmp_path / "bundle.json").write_text(json.dumps(a_bundle(persistentVolumes=True)))
    (tmp_path / "volume.json").write_text(json.dumps(a_policy(site, "shop/pg_data")))
    site.ok("apply", "-f", str(tmp_path))
    site.insert(1000)
    deleted = site.rmctl("delete", "-f", str(tmp_path), "--yes")
    (adopt,) = re.findall(r"`rmctl (volume adopt .*?)`", deleted.err)
    assert (deleted.code, "keeping" in deleted.err) == (0, False), deleted
    site.ok("apply", "-f", str(tmp_path))
    assert site.rows() == 0
    site.ok(*adopt.split(), "--yes")
    assert site.rows() == 1000
    assert "keeping" not in site.ok("delete", "bundle/shop", "--delete-volumes")
    until(site.hosts["a"].volumes, lambda names: not names)
