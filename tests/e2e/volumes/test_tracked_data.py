"""With images laid out like PostgreSQL's own, a backup holds the database or fails, and no change drops it silently."""

from __future__ import annotations

import json
import os
import re
import struct
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from rmctl.resources.records.image_volumes import mount_name, stored_name
from tests.compatibility.releases import unpack
from tests.support.database_site import (
    BASE_BACKUP,
    IMAGE,
    VOLUME_PROGRAMS,
    DatabaseSite,
    a_bundle,
    a_compose_file,
    a_database_site,
)
from tests.support.fleet import COMMAND
from tests.support.restic import PASSWORD, add_lock, create_repository, snapshots_in
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS), pytest.mark.timeout(600)]
night = pytest.mark.night
HOME, DATA = "/var/lib/postgresql", "/var/lib/postgresql/data"
JOB = "job/shop/db"
REPOSITORY = "default/shop.primary.pg_data"
UNTRACKED_RELEASE = "864079f0"
"""A release that kept an image's `VOLUME` without listing it."""


@pytest.fixture
def site() -> Iterator[DatabaseSite]:
    with a_database_site() as site:
        site.server()
        yield site


def deploy(site: DatabaseSite, version: int, mount_point: str = "", **environment: str) -> dict[str, Any]:
    """Run the database on a, with 777 rows, and with the volume pg_data at `mount_point`."""
    site.add_node("a", f"database:{version}")
    volumes = ["/usr:/usr:ro", *([f"pg_data:{mount_point}"] if mount_point else [])]
    database = {"image": f"database:{version}", "volumes": volumes, "environment": environment}
    compose = {"name": "shop", "services": {"db": database}, "volumes": {"pg_data": {}} if mount_point else {}}
    site.apply(compose)
    site.insert(777)
    return compose


def image_volume(path: str) -> str:
    return f"volume/{stored_name('shop.primary.db', mount_name(path)).replace('.', '/')}"


def back_up_in_vain(site: DatabaseSite) -> str:
    """Return the error of a backup that must be kept as incomplete."""
    failed = site.rmctl("volume", "backup", "shop/pg_data")
    assert (failed.code, "is incomplete" in failed.err) == (8, True), failed
    return failed.err


def await_states(site: DatabaseSite, volume: str, *expected: tuple[str, str]) -> list[dict[str, Any]]:
    def read() -> list[dict[str, Any]]:
        return site.status(volume).get("copies", [])

    return until(read, lambda copies: tuple((copy["node"], copy["state"]) for copy in copies) == expected)


def test_a_database_below_the_mount_point_fails_the_backup_but_survives_a_move_and_an_undo(site: DatabaseSite) -> None:
    deploy(site, 17, HOME)
    site.back_up_with(stop=True)
    error = back_up_in_vain(site)
    assert (f"it lacks the data in {DATA}, " in error, "into a new named volume" in error) == (True, True)
    assert "BackupFailed" in site.ok("get", "volumes", "--problems")
    refused = site.rmctl("volume", "restore", "shop/pg_data", "--yes")
    assert refused.code == 3
    assert "is incomplete" in refused.err
    assert "last good one" not in refused.err
    site.add_node("b", "database:17")
    site.ok("migrate", "volume/shop/pg_data", "--to", "b")
    assert (site.rows(), site.status(JOB)["node"]) == (777, "b")
    await_states(site, image_volume(DATA), ("b", "current"))
    assert f"VOLUME {DATA} (retired as {image_volume(DATA)})" in site.ok("delete", "bundle/shop")
    (retired,) = await_states(site, image_volume(DATA), ("b", "retired"))
    assert "expiresAt" in retired
    site.ok("undo", "bundle/shop")
    assert site.rows() == 777


@night
@pytest.mark.parametrize(("version", "mount_point", "lacking"), [(17, HOME, DATA), (18, DATA, HOME)])
def test_no_method_passes_for_a_backup_of_the_wrong_directory(
    site: DatabaseSite, version: int, mount_point: str, lacking: str
) -> None:
    deploy(site, version, mount_point)
    for method in ({}, {"dump": BASE_BACKUP}):
        repository = site.back_up_with(**method)
        assert f"it lacks the data in {lacking}, " in back_up_in_vain(site)
    assert not any("good" in snapshot.get("tags", ()) for snapshot in snapshots_in(repository))
    site.back_up_with(dump={"job": "db", "command": ["pg_dump"]})
    site.ok("volume", "backup", "shop/pg_data")
    exported = site.rmctl("volume", "export", "shop/pg_data", "--from", "latest")
    assert "which is not a tar archive" in exported.err
    site.sql("DROP TABLE orders")
    site.ok("exec", "-i", "--timeout", "0", "shop/db", "--", "psql", "-v", "ON_ERROR_STOP=1", stdin=exported.out)
    assert site.rows() == 777


@night
def test_a_database_without_a_named_volume_holds_a_drain_and_follows_a_migration(site: DatabaseSite) -> None:
    compose, volume = deploy(site, 18), image_volume(HOME)
    site.kill_agent("a")
    site.restart_agent("a", *site.flags)
    site.add_node("b", "database:18")
    assert f"image's VOLUME {HOME}" in site.ok("get", "volumes")
    until(lambda: site.status(JOB).get("undeclaredData"))
    assert f"by its data in {HOME}; use --move-volumes" in site.rmctl("drain", "a", "--dry-run", "server").out
    site.ok("migrate", "shop/db")
    assert site.rows() == 777
    await_states(site, volume, ("b", "current"))
    assert "retired as" not in site.ok("delete", "-f", "-", "--delete-volumes", stdin=json.dumps(compose))
    until(lambda: [*site.hosts["a"].volumes(), *site.hosts["b"].volumes()], lambda names: not names)


@night
def test_a_volume_that_is_not_kept_is_named_and_fails_a_backup_that_stops_its_job(site: DatabaseSite) -> None:
    site.add_node("a", "database:17")
    job = {"jobName": "db", "image": "database:17", "container": {"volumes": {HOME: "pg_data", "/usr": "/usr:ro"}}}
    spec = {"volumes": ["pg_data"], "persistentVolumes": False, "network": "private", "jobs": [job]}
    site.apply({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec})
    site.insert(777)
    assert f"{DATA} is not kept" in site.ok("describe", JOB)
    site.back_up_with(stop=True)
    assert DATA in back_up_in_vain(site)


@pytest.mark.parametrize(
    ("version", "mount_point", "pgdata"),
    [(18, HOME, f"{HOME}/18/docker"), pytest.param(17, DATA, f"{DATA}/pgdata", marks=night)],
)
def test_an_archive_of_a_subdirectory_needs_dump_path(
    site: DatabaseSite, version: int, mount_point: str, pgdata: str
) -> None:
    deploy(site, version, mount_point, PGDATA=pgdata)
    site.back_up_with(dump=BASE_BACKUP)
    error = back_up_in_vain(site)
    assert f"set dump.path to {pgdata}" in error
    site.back_up_with(dump=BASE_BACKUP | {"path": pgdata})
    site.insert(1)
    site.ok("volume", "backup", "shop/pg_data")
    site.insert(2)
    site.ok("volume", "restore", "shop/pg_data", "--yes")
    assert site.rows() == 778
    if version == 17:
        archive = site.piped("volume", "export", "shop/pg_data", "--from", "latest").stdout
        assert "tar (incomplete)" in site.ok("volume", "history", "shop/pg_data")
        incomplete = re.search(r"backup (\w+) is incomplete", error)[1]
        assert "is incomplete" in site.ok("volume", "restore", "shop/pg_data", "--from", incomplete, "--yes")
        assert site.rows() == 777
        assert site.piped("volume", "import", "shop/pg_data", "--yes", data=archive).returncode == 0
        assert site.rows() == 778


@night
def test_the_data_of_a_released_agent_is_listed_and_kept_after_an_upgrade() -> None:
    with a_database_site() as site:
        site.command = (sys.executable, "-P", "-m", "rmctl")
        site.environment["PYTHONPATH"] = str(unpack(UNTRACKED_RELEASE))
        site.server()
        deploy(site, 17, HOME)
        pid = site.status(JOB)["pid"]
        site.stop_processes()
        site.command = COMMAND
        del site.environment["PYTHONPATH"]
        site.server()
        site.restart_agent("a", *site.flags)
        until(lambda: site.status(image_volume(DATA)).get("imagePath"), lambda path: path == DATA)
        site.back_up_with()
        assert (DATA in back_up_in_vain(site), site.status(JOB)["pid"]) == (True, pid)
        site.ok("restart", "shop")
        until(lambda: site.status(JOB).get("pid") not in (None, pid))
        assert site.rows() == 777
        await_states(site, image_volume(DATA), ("a", "current"))


def acl(*entries: tuple[int, int, int]) -> bytes:
    """Encode (tag, permissions, ID) entries as the kernel does."""
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def plant_tree(top: Path) -> None:
    only_user_33 = acl((1, 6, -1), (2, 6, 33), (4, 0, -1), (8, 4, 4242), (16, 6, -1), (32, 0, -1))
    (top / "shared").mkdir()
    for name in ("acl", "program", "shared/before", "line\nbreak", os.fsdecode(b"\xff")):
        (top / name).write_bytes(os.fsencode(name))
        os.chown(top / name, 1234, 5678)
    os.setxattr(top / "acl", "system.posix_acl_access", only_user_33)
    os.setxattr(top / "shared", "system.posix_acl_default", only_user_33)
    os.setxattr(top / "acl", "user.note", b"\0binary")
    (top / "program").chmod(0o6750)
    os.setxattr(top / "program", "security.capability", struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0))
    (top / "shared/after").touch()
    (top / "hard").hardlink_to(top / "acl")
    (top / "soft").symlink_to("/etc/passwd")
    os.mkfifo(top / "pipe")
    os.chown(top, 999, 999)
    top.chmod(0o2750)


def describe_tree(top: Path) -> dict[str, tuple[Any, ...]]:
    def describe(path: Path) -> tuple[Any, ...]:
        stat, names = path.lstat(), os.listxattr(path, follow_symlinks=False)
        content = path.readlink() if path.is_symlink() else path.is_file() and (path.read_bytes(), stat.st_nlink)
        attributes = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
        return oct(stat.st_mode), stat.st_uid, stat.st_gid, stat.st_mtime_ns, content, attributes

    return {str(path.relative_to(top)): describe(path) for path in (top, *top.rglob("*"))}


def current_directory(site: DatabaseSite) -> Path:
    (copy,) = (copy for copy in site.status("volume/shop/pg_data")["copies"] if copy["state"] == "current")
    return Path(site.hosts[copy["node"]].podman("volume", "inspect", "--format={{.Mountpoint}}", copy["name"]).strip())


@pytest.mark.needs("root")
def test_every_way_to_copy_a_volume_preserves_the_same_tree(site: DatabaseSite) -> None:
    site.add_node("a")
    compose = a_compose_file()
    compose["services"]["db"] |= {"command": ["/bin/busybox", "sleep", "999"], "init": True}
    site.apply(compose, "--wait")
    site.ok("delete", "bundle/shop")
    site.add_node("b")
    plant_tree(current_directory(site))
    tree = describe_tree(current_directory(site))

    site.ok("migrate", "volume/shop/pg_data", "--to", "b")
    assert describe_tree(current_directory(site)) == tree
    archive = site.piped("volume", "export", "shop/pg_data").stdout
    assert site.piped("volume", "import", "shop/pg_data", "--yes", data=archive).returncode == 0
    assert describe_tree(current_directory(site)) == tree
    site.back_up_with(stop=True)
    until(lambda: site.status("volume/shop/pg_data").get("lastBackup"))
    site.ok("volume", "restore", "shop/pg_data", "--yes")
    assert describe_tree(current_directory(site)) == tree
    archive = site.piped("volume", "export", "shop/pg_data", "--from", "latest").stdout
    assert site.piped("volume", "import", "shop/pg_data", "--yes", data=archive).returncode == 0
    assert describe_tree(current_directory(site)) == tree


@night
@pytest.mark.needs("root")
def test_no_way_to_copy_a_volume_carries_an_selinux_label(site: DatabaseSite) -> None:
    """The files are named like the attributes, so that a filter that takes one for the other drops them."""
    run_idle_job(site, {"/data": "pg_data"})
    site.add_node("b")
    names, label = ("security.selinux", "system.conf"), b"system_u:object_r:etc_t:s0\0"

    def add_labels() -> None:
        for path in (current_directory(site) / name for name in names):
            path.touch()
            os.setxattr(path, "security.selinux", label)

    def list_labelled() -> list[str]:
        tree = describe_tree(current_directory(site))
        return [name for name in names if tree[name][-1].get("security.selinux") == label]

    add_labels()
    site.ok("migrate", "volume/shop/pg_data", "--to", "b")
    assert list_labelled() == []
    add_labels()
    archive = subprocess.check_output(["tar", "-c", "--selinux", "--xattrs", "-C", current_directory(site), "."])
    assert label[:-1] not in site.piped("volume", "export", "shop/pg_data", "--live").stdout
    assert site.piped("volume", "import", "shop/pg_data", "--yes", data=archive).returncode == 0
    assert list_labelled() == []
    add_labels()
    site.back_up_with()
    until(lambda: site.status("volume/shop/pg_data").get("lastBackup"))
    site.ok("volume", "restore", "shop/pg_data", "--yes")
    if b"--exclude-xattr" in subprocess.check_output(["restic", "restore", "--help"]):
        assert list_labelled() == []


def opens(repository: Path, password: str) -> bool:
    command = ["restic", "cat", "config", "--no-lock", "--no-cache", f"--repo={repository}"]
    environment = {**os.environ, "RESTIC_PASSWORD": password}
    return subprocess.run(command, env=environment, capture_output=True, check=False).returncode == 0


@night
def test_a_backup_does_not_initialize_a_repository_that_has_lost_its_config(site: DatabaseSite) -> None:
    run_idle_job(site, {"/data": "pg_data"})
    repository = site.back_up_with()
    until(lambda: site.status("volume/shop/pg_data").get("lastBackup"))
    keys, config = list(repository.glob("keys/*")), (repository / "config").rename(site.backups / "config")
    failed = site.rmctl("volume", "backup", "shop/pg_data")
    assert (list(repository.glob("keys/*")), (repository / "config").exists()) == (keys, False)
    assert (failed.code, f"{repository}/config is missing" in failed.err) == (8, True), failed
    config.rename(repository / "config")
    site.ok("volume", "backup", "shop/pg_data")


@night
@pytest.mark.needs("root", "ssh", "sshd")
def test_a_backup_does_not_initialize_an_sftp_repository_that_has_lost_its_config(site: DatabaseSite) -> None:
    run_idle_job(site, {"/data": "pg_data"})
    create_repository(repository := site.backups / REPOSITORY)
    site.back_up_with(to=site.serve_storage("sftp"))
    site.ok("volume", "backup", "shop/pg_data")
    (repository / "config").unlink()
    failed = site.rmctl("volume", "backup", "shop/pg_data")
    assert (len(list(repository.glob("keys/*"))), (repository / "config").exists()) == (1, False)
    assert (failed.code, f"{repository}/config is missing" in failed.err) == (8, True), failed


@night
@pytest.mark.needs("root")
def test_a_backup_does_not_initialize_an_s3_repository_that_has_lost_its_config(site: DatabaseSite) -> None:
    run_idle_job(site, {"/data": "pg_data"})
    location = site.serve_storage("s3")
    url = f"{location}/{REPOSITORY}/config"
    site.back_up_with(to=location)
    site.ok("volume", "backup", "shop/pg_data")
    endpoint, _, bucket = location.removeprefix("s3:").rpartition("/")
    client = f"boto3.client('s3', endpoint_url={endpoint!r}, aws_access_key_id='a', aws_secret_access_key='b')"
    delete = f"import boto3; {client}.delete_object(Bucket={bucket!r}, Key='{REPOSITORY}/config')"
    assert site.hosts["a"].run(sys.executable, "-c", delete).returncode == 0
    failed = site.rmctl("volume", "backup", "shop/pg_data")
    assert (failed.code, f"{url} is missing" in failed.err) == (8, True), failed


@night
def test_a_backup_that_meets_a_foreign_lock_says_how_to_remove_it(site: DatabaseSite) -> None:
    run_idle_job(site, {"/data": "pg_data"})
    repository = site.back_up_with()
    until(lambda: site.status("volume/shop/pg_data").get("lastBackup"))
    add_lock(repository, datetime.now(UTC), "laptop", exclusive=True)
    failed = site.rmctl("volume", "backup", "shop/pg_data")
    assert (failed.code, f"`restic -r {repository} unlock --remove-all`" in failed.err) == (8, True), failed
    unlock = ["restic", "-r", repository, "unlock", "--remove-all"]
    subprocess.run(unlock, env={**os.environ, "RESTIC_PASSWORD": PASSWORD}, check=True)
    site.ok("volume", "backup", "shop/pg_data")


def run_idle_job(site: DatabaseSite, volumes: dict[str, str], image: str = IMAGE) -> None:
    if "a" not in site.hosts:
        site.add_node("a")
    container = {"volumes": volumes, "user": "0", "init": True}
    job = {"jobName": "db", "image": image, "command": ["/bin/busybox", "sleep", "999"], "container": container}
    site.apply(a_bundle(jobs=[job], persistentVolumes=True), "--wait")


@night
def test_neither_a_drill_nor_a_dump_passes_on_files_that_another_mount_covers(site: DatabaseSite) -> None:
    run_idle_job(site, {"/data": "pg_data"})
    site.ok("exec", "shop/db", "--", "/bin/sh", "-c", "busybox mkdir /data/sub; echo 1 >/data/sub/old; : >/data/top")
    run_idle_job(site, {"/data": "pg_data", "/data/sub": "own"})
    listing = ["/bin/busybox", "find", "/data", "-type", "f"]
    site.back_up_with(verify={"command": listing})
    until(lambda: site.status("volume/shop/pg_data").get("lastBackup"))
    site.ok("volume", "restore", "shop/pg_data", "--verify-only")
    assert site.status("volume/shop/pg_data")["finished"][0]["drill"]["output"] == "/data/top\n"
    site.ok("volume", "restore", "shop/pg_data", "--yes")
    assert until(lambda: site.rmctl("exec", "shop/db", "--", *listing).out) == "/data/top\n"

    command = ["/bin/busybox", "tar", "-C/data/sub", "-c", "."]
    site.back_up_with(dump={"job": "db", "tar": True, "path": "/data/sub", "command": command})
    failed = site.rmctl("volume", "backup", "shop/pg_data")
    assert (failed.code, "mounts something else at /data/sub" in failed.err) == (8, True), failed


@night
def test_a_drill_sees_what_a_restore_gives_a_job_whose_image_has_a_volume_below_the_mount_point(
    site: DatabaseSite,
) -> None:
    """The archive has a file in the `VOLUME`, which a job without its old copy does not get back."""
    site.add_node("a", "database:17")
    run_idle_job(site, {HOME: "pg_data"}, "database:17")
    site.ok("exec", "shop/db", "--", "/bin/sh", "-c", f": >{HOME}/top; : >{DATA}/rows")
    listing = ["/bin/busybox", "find", HOME, "-type", "f"]
    dump = {"job": "db", "tar": True, "command": ["/bin/busybox", "tar", f"-C{HOME}", "-c", "."]}
    site.back_up_with(dump=dump, verify={"command": listing})
    backup = re.search(r"backup (\w+) is incomplete", back_up_in_vain(site))[1]
    site.ok("volume", "restore", "shop/pg_data", "--verify-only", "--from", backup)
    assert site.status("volume/shop/pg_data")["finished"][0]["drill"]["output"] == f"{HOME}/top\n"
    site.ok("exec", "shop/db", "--", "/bin/busybox", "rm", f"{DATA}/rows")
    assert f"does not apply to {DATA}" in site.ok("volume", "restore", "shop/pg_data", "--from", backup, "--yes")
    assert until(lambda: site.rmctl("exec", "shop/db", "--", *listing).out) == f"{HOME}/top\n"


@night
def test_the_next_backup_changes_the_password(site: DatabaseSite) -> None:
    deploy(site, 17, DATA)
    repository = site.back_up_with(dump={"job": "db", "command": ["/bin/sh", "-c", "echo rows"]})
    site.ok("volume", "backup", "shop/pg_data")
    assert "volume/shop/" in site.rmctl("secret", "list").out
    site.ok("secret", "set", "backups", "password", stdin="mistyped")
    site.ok("secret", "set", "backups", "password", stdin="new")
    assert site.rmctl("secret", "delete", "backups", "oldPassword").code == 3
    assert site.rmctl("volume", "export", "shop/pg_data", "--from", "latest").out == "rows\n"
    site.ok("volume", "backup", "shop/pg_data")
    assert (opens(repository, PASSWORD), opens(repository, "new")) == (False, True)
    site.ok("secret", "delete", "backups", "oldPassword")
    assert site.rmctl("volume", "export", "shop/pg_data", "--from", "latest").out == "rows\n"


@night
def test_the_backups_of_a_deleted_volume_open_after_a_password_change(site: DatabaseSite) -> None:
    deploy(site, 17, DATA)
    site.back_up_with(dump={"job": "db", "tar": True, "command": ["/bin/busybox", "tar", f"-C{DATA}", "-c", "."]})
    site.ok("volume", "backup", "shop/pg_data")
    spec = json.loads(site.rmctl("get", "volume/shop/pg_data", "-o", "json").out)["spec"]
    site.ok("delete", "bundle/shop", "--delete-volumes", "--yes")
    site.ok("secret", "set", "backups", "password", stdin="new")
    site.apply({"apiVersion": "rmctl/v1", "kind": "volume", "metadata": {"name": "shop/pg_data"}, "spec": spec})
    site.ok("volume", "history", "shop/pg_data")
    site.ok("volume", "restore", "shop/pg_data", "--yes")


@night
def test_the_lock_of_a_lost_node_does_not_block_the_next_backup(site: DatabaseSite) -> None:
    deploy(site, 17, DATA)
    site.add_node("b", "database:17")
    script = "test ! -e /tmp/hang || sleep 4242; exec pg_basebackup -D- -Ft -Xfetch -cfast"
    repository = site.back_up_with(dump=BASE_BACKUP | {"command": ["/bin/sh", "-c", script]})
    site.ok("volume", "backup", "shop/pg_data")
    site.ok("exec", "shop/db", "--", "touch", "/tmp/hang")
    with ThreadPoolExecutor(1) as thread:
        backup = thread.submit(site.rmctl, "volume", "backup", "shop/pg_data")
        until(lambda: "sleep 4242" in site.hosts["a"].podman("top", site.status(JOB)["instanceId"], "args"))
        until(lambda: list(repository.glob("locks/*")))
        site.hosts["a"].podman("pause", "--all")
        site.cut_off("a")
        site.hosts["a"].podman("rm", "--all", "--force", "--time=0")
        site.ok("node", "lost", "a", "--reason", "gone")
        assert backup.result().code == 8
    site.ok("volume", "restore", "shop/pg_data", "--yes")
    assert (site.rows(), len(list(repository.glob("locks/*")))) == (777, 1)
    site.ok("volume", "backup", "shop/pg_data")
