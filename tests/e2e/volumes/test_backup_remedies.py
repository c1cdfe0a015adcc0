"""Each way in which a backup or a drill falls short is named, and its remedy works on real Podman and restic."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest

from rmctl.resources.records.image_volumes import mount_name, stored_name
from tests.support.database_site import IMAGE, VOLUME_PROGRAMS, DatabaseSite, a_bundle, a_database_site, image_archive
from tests.support.fleet import COMMAND
from tests.support.restic import create_repository, damage_packs
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS), pytest.mark.timeout(600)]
night = pytest.mark.night
HOME, DATA = "/var/lib/postgresql", "/var/lib/postgresql/data"
BACK_UP, RESTORE = ("volume", "backup", "shop/pg_data"), ("volume", "restore", "shop/pg_data", "--yes")
DRILL = ("volume", "restore", "shop/pg_data", "--verify-only")
PASSES = {"command": ["/bin/busybox", "true"]}


@pytest.fixture
def site() -> Iterator[DatabaseSite]:
    with a_database_site() as site:
        site.server()
        site.add_node("a")
        yield site


def deploy(site: DatabaseSite, mounts: dict[str, str], image: str = IMAGE, first: str = ":", **spec: Any) -> str:
    if image != IMAGE:
        site.hosts["a"].podman("load", stdin=image_archive(image))
    command = ["/bin/sh", "-c", f"{first} && exec busybox sleep 999"]
    container = {"volumes": mounts, "user": "0", "init": True}
    job = {"jobName": "db", "image": image, "command": command, "container": container}
    return site.apply(a_bundle(jobs=[job], **{"persistentVolumes": True} | spec), "--wait")


def shell(site: DatabaseSite, script: str) -> str:
    return until(lambda: site.rmctl("exec", "shop/db", "--", "/bin/sh", "-c", script), lambda ran: ran.code == 0).out


def protect(site: DatabaseSite, **policy: Any) -> Path:
    repository = site.back_up_with(**policy)
    until(lambda: site.status("volume/shop/pg_data").get("lastBackup"))
    return repository


def fail(site: DatabaseSite, *arguments: str, code: int = 8) -> str:
    result = site.rmctl(*arguments)
    assert result.code == code, result
    return result.err


def stop(site: DatabaseSite) -> None:
    site.ok("stop", "shop", "--now")
    site.ok("wait", "job/shop/db", "--for=jsonpath={.status.phase}=dormant")


@pytest.mark.parametrize("is_kept", [True, pytest.param(False, marks=night)])
def test_a_backup_of_a_mistyped_mount_is_incomplete(site: DatabaseSite, is_kept: bool) -> None:
    deploy(site, {"/cahce": "pg_data"}, persistentVolumes=is_kept)
    shell(site, "echo 1 >/cache/rows")
    site.back_up_with()
    assert "is incomplete: it lacks the data in /cache" in fail(site, *BACK_UP)
    assert "lastBackup" not in site.status("volume/shop/pg_data")
    assert "shop/primary/db has files in its image's VOLUME /cache" in site.ok("describe", "bundle/shop")
    shell(site, ": >/cahce/.keep")
    site.ok(*BACK_UP)


@night
def test_a_backup_of_a_volume_that_has_lost_its_files_does_not_become_the_latest(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"})
    shell(site, "echo 1 >/data/rows")
    protect(site)
    good = site.status("volume/shop/pg_data")["lastBackup"]["id"][:8]
    shell(site, "busybox rm /data/rows")
    assert f"the volume has no files, but had some in backup {good}" in fail(site, *BACK_UP)
    assert f"--from {good} for the last good one" in fail(site, *RESTORE, code=3)


@night
def test_a_drill_of_an_empty_volume_warns_until_the_volume_has_files(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"})
    protect(site, verify=PASSES)
    assert "has no files" in site.ok(*DRILL)
    shell(site, ": >/data/1")
    assert "has no files, but the volume has some" in fail(site, *DRILL)
    assert "warning" not in site.ok(*BACK_UP) + site.ok(*DRILL)


@night
def test_a_new_images_volume_is_named_by_apply_doctor_and_backup_and_follows_a_drain(site: DatabaseSite) -> None:
    assert "VOLUME" not in deploy(site, {DATA: "pg_data"}, "database:17", f": >{DATA}/old")
    assert f"now has the VOLUME {HOME} " in deploy(site, {DATA: "pg_data"}, "database:18", f": >{HOME}/new")
    named = f"has files in its image's VOLUME {HOME},"
    until(lambda: site.rmctl("doctor").out, lambda printed: named in printed, timeout=120)
    protect(site)
    assert named in site.ok(*BACK_UP)
    deploy(site, {DATA: "pg_data"})
    shell(site, "echo 42 >/cache/rows")
    site.add_node("b")
    for flags in (["--dry-run"], []):
        assert "leaves behind" not in site.ok("drain", "a", "--move-volumes", *flags)
    assert (shell(site, "busybox cat /cache/rows"), site.status("job/shop/db")["node"]) == ("42\n", "b")


@night
def test_the_data_of_an_images_volume_is_taken_over_by_a_new_named_volume(site: DatabaseSite) -> None:
    deploy(site, {HOME: "high"}, "database:17", volumes=["high"])
    shell(site, f"echo 42 >{DATA}/rows")
    kept = stored_name("shop.primary.db", mount_name(DATA)).replace(".", "/")
    hint = fail(site, "volume", "backup", kept, code=3).partition("hint: ")[2].replace("NAME", "shop/pg_data")
    script = f'set -o pipefail; rmctl() {{ {" ".join(map(str, COMMAND))} "$@"; }}; {hint}'
    subprocess.run(["bash", "-c", script], env=site.environment, check=True)
    deploy(site, {DATA: "pg_data"}, "database:17")
    site.ok("start", "shop")
    assert shell(site, f"busybox cat {DATA}/rows") == "42\n"


@night
@pytest.mark.parametrize("path", ["/data/18/d[b]", "/data/current/d[b]"])
def test_files_outside_dump_path_are_backed_up_too(site: DatabaseSite, path: str) -> None:
    deploy(site, {"/data": "pg_data"})
    files = "'18/d[b]/base/1' 18/db uploads/1 '18/a, b'"
    shell(
        site, "cd /data; busybox mkdir -p '18/d[b]/base' uploads none; busybox ln -s 18 current; busybox chmod 750 18"
    )
    shell(site, f'cd /data; for file in {files}; do echo "$file" >"$file"; done')
    listing = f"cd /data; busybox find . -exec busybox stat -c '%A %u %N' {{}} + | busybox sort; busybox cat {files}"
    before = shell(site, listing)
    shell(site, "echo 1 >'/data/18/d[b]/pid'")
    dump = {"job": "db", "tar": True, "command": ["/bin/busybox", "tar", f"-C{path}", "-c", "base"]}  # without pid
    site.back_up_with(dump=dump)
    assert "set dump.path to /data/18/d[b]" in fail(site, *BACK_UP)
    site.back_up_with(dump=dump | {"path": path})
    assert "lacks" not in site.ok(*BACK_UP)
    shell(site, "busybox rm -r /data/*")
    assert "lacks" not in site.ok(*RESTORE)
    assert shell(site, listing) == before


@night
@pytest.mark.parametrize(("file", "stop", "code"), [("log", None, 8), ("log", False, 0), ("db/1", None, 0)])
def test_a_file_that_changes_outside_dump_path_needs_consent(site: DatabaseSite, file, stop, code) -> None:
    deploy(site, {"/data": "pg_data"})
    shell(site, "cd /data; busybox mkdir db; busybox touch db/1 log")
    command = ["/bin/sh", "-c", f"echo 1 >>/data/{file}; busybox tar -C/data/db -c ."]
    site.back_up_with(dump={"job": "db", "tar": True, "path": "/data/db", "command": command}, stop=stop)
    result = site.rmctl(*BACK_UP)
    assert result.code == code, result
    assert ("the file log changed" in result.err) == bool(code)


@night
def test_a_damaged_repository_is_replaced(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"}, first="busybox head -c99999 /dev/urandom >/data/rows")
    repository = protect(site, verify=PASSES)
    damage_packs(repository, min_bytes=99999)
    advice = f"{repository} is damaged, and later backups can share the damage"
    assert advice in fail(site, *DRILL)
    assert advice in site.ok(*BACK_UP)
    create_repository(site.backups / "new/default/shop.primary.pg_data")
    site.back_up_with(to=str(site.backups / "new"), verify=PASSES)
    assert "warning" not in site.ok(*BACK_UP) + site.ok(*DRILL)


@night
@pytest.mark.parametrize("directory", ["data", "index", "snapshots"])
def test_a_repository_with_truncated_files_is_damaged(site: DatabaseSite, directory: str) -> None:
    deploy(site, {"/data": "pg_data"}, first="echo 1 >/data/rows")
    repository = protect(site, verify=PASSES)
    for file in filter(Path.is_file, (repository / directory).rglob("*")):
        file.chmod(0o600)
        file.write_bytes(file.read_bytes()[:10])
    assert f"{repository} is damaged, and later backups can share the damage" in fail(site, *DRILL)
    if directory != "snapshots":  # without a backup to choose, no drill begins
        assert site.status("volume/shop/pg_data")["repository"]["damaged"]


@night
def test_an_older_backup_does_not_pass_for_an_unreadable_last_one(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"}, first="echo 1 >/data/rows")
    repository = protect(site, verify=PASSES)
    older = site.status("volume/shop/pg_data")["lastBackup"]["id"]
    site.ok(*BACK_UP)
    file = repository / "snapshots" / site.status("volume/shop/pg_data")["lastBackup"]["id"]
    file.chmod(0o600)
    file.write_bytes(b"truncated")
    assert f"{file.name[:8]}, is missing or unreadable" in site.ok(*DRILL)
    assert "unreadable" not in site.ok(*DRILL, "--from", older)
    # Like a scheduled drill, this leaves the choice of the backup to the agent, where nobody would see a warning.
    with httpx2.Client(transport=httpx2.HTTPTransport(uds=str(site.directory / "rmctl.sock"))) as client:
        name = site.ok("get", "volume/shop/pg_data", "-o", "jsonpath={.metadata.name}").strip()
        url = f"http://rmctl/apis/rmctl/v1/namespaces/default/volumes/{name}/operation"
        client.post(url, json={"action": "verify"}).raise_for_status()
    until(lambda: site.status("volume/shop/pg_data")["repository"].get("damaged"))


@night
@pytest.mark.needs("root")
@pytest.mark.timeout(1500)  # since 0.17, restic retries a download for 15 minutes
def test_downloads_that_are_cut_off_get_the_remedy_but_are_not_recorded_as_damage(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"}, first="busybox head -c99999 /dev/urandom >/data/rows")
    protect(site, to=site.serve_storage("s3"), verify=PASSES)
    site.ok("secret", "set", "backups", "accessKey", stdin="cut-off")
    assert re.search("if this recurs while .* set backup.to to a new location", fail(site, *DRILL))
    assert not site.status("volume/shop/pg_data")["repository"].get("damaged")
    site.ok("secret", "set", "backups", "accessKey", stdin="working")
    assert "warning" not in site.ok(*BACK_UP) + site.ok(*DRILL)


@night
def test_a_dump_is_checked_without_touching_the_volume(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"})
    protect(site, dump={"job": "db", "command": ["/bin/busybox", "echo", "rows"]})
    error = fail(site, *DRILL, code=2)
    assert "reset" not in error
    assert site.rmctl(*re.search(r"`rmctl (.*) >FILE`", error)[1].split()).out == "rows\n"


@night
def test_a_job_that_cannot_run_alone_gets_a_standalone_drill(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"}, first="test -e /sys/class/net/eth0")
    shell(site, "echo 1 >/data/1")
    verify = {"command": ["/bin/sh", "-c", "sleep 3; test -s /data/1"]}
    protect(site, verify=verify)
    assert "set backup.verify.standalone" in fail(site, *DRILL)
    protect(site, verify=verify | {"standalone": True})
    site.ok(*DRILL)


@night
@pytest.mark.needs("root")
def test_a_volume_that_fills_most_of_its_disk_is_restored_in_place(site: DatabaseSite) -> None:
    host = site.hosts["a"]
    disk = Path(host.podman("info", "--format={{.Store.VolumePath}}").strip())
    disk.mkdir(exist_ok=True)
    host.mount_small_disk(disk, "10m")
    deploy(site, {"/data": "pg_data"})
    shell(site, "busybox head -c6000000 /dev/urandom >/data/big; echo old >/data/rows")
    protect(site)
    status = site.status("volume/shop/pg_data")
    shell(site, "echo new >/data/rows")
    assert '"Restore on a full disk"' in fail(site, *RESTORE)
    stop(site)
    saved = site.piped("volume", "export", "shop/pg_data").stdout
    site.ok("volume", "reset", "shop/pg_data", "--yes")
    site.ok("delete", "volume/shop/pg_data", "--copy", status["copies"][0]["id"], "--yes")
    assert "other data" not in site.ok(*RESTORE, "--from", status["lastBackup"]["id"])
    site.ok("start", "shop")
    assert shell(site, "busybox cat /data/rows") == "old\n"
    assert b"new\n\0" in saved


@night
@pytest.mark.needs("root")
def test_an_s3_store_gets_its_region_only_if_it_needs_it_and_a_wrong_key_is_named(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"}, first=": >/data/1")
    location = site.serve_storage("s3")
    site.ok("secret", "set", "backups", "region", stdin="meant-for-another-program")
    site.back_up_with(to=location)
    site.ok(*BACK_UP)
    site.back_up_with(to=f"{location}-abroad")
    assert "The region must be specified" in fail(site, "volume", "history", "shop/pg_data")
    site.ok("secret", "set", "backups", "region", stdin="eu-west-1")
    site.ok(*BACK_UP)
    site.ok(*DRILL)
    site.ok("secret", "set", "backups", "accessKey", stdin="wrong")
    error = fail(site, *BACK_UP).partition("error: ")[2]
    assert error.count("The access key is unknown") == 1, error
    assert "retrying" not in error


@night
def test_a_requested_backup_has_the_writes_before_the_request(site: DatabaseSite) -> None:
    deploy(site, {"/data": "pg_data"})
    protect(site)
    shell(site, "echo before-the-upgrade >/data/rows")
    site.back_up_with(request="db:18")
    site.ok("wait", "volume/shop/pg_data", "--for=jsonpath={.status.lastBackup.request}=db:18")
    shell(site, "echo after-the-upgrade >/data/rows")
    site.ok(*RESTORE)
    assert shell(site, "busybox cat /data/rows") == "before-the-upgrade\n"
