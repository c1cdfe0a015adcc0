"""A PostgreSQL database on a volume survives deletions, lost machines, moves and damaged backups."""

from __future__ import annotations

import gzip
import io
import json
import shutil
import signal
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from threading import Event

import pytest

from tests.compatibility.releases import unpack
from tests.fixtures.databases import empty_database_site, filled_database_site  # noqa: F401
from tests.support.database_site import (
    BASE_BACKUP,
    IMAGE,
    VOLUME_PROGRAMS,
    DatabaseSite,
    a_bundle,
    a_compose_file,
)
from tests.support.fleet import COMMAND
from tests.support.restic import add_snapshot, damage_packs, snapshots_in
from tests.support.waiting import until
from tests.support.web_hook import a_hook

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS), pytest.mark.timeout(600)]
night = pytest.mark.night
JOB = "job/shop/db"
SCOPED_RELEASE = "2f76bd06"
"""A release whose compose volumes were deleted with their bundle."""


def await_waiting(site: DatabaseSite) -> str:
    until(
        lambda: site.status(JOB).get("conditions", ()),
        lambda all_: any(c["reason"] == "WaitingForVolume" for c in all_),
    )
    return site.ok("why", JOB)


def test_a_database_survives_its_bundle_and_is_restored_from_a_backup(site: DatabaseSite) -> None:
    site.back_up_with(dump=BASE_BACKUP)
    snapshot = json.loads(site.rmctl("volume", "backup", "shop/pg_data", "-o", "json").out)["backup"]["id"][:8]
    site.insert(5)
    assert site.rmctl("delete", "volume/shop/pg_data", "--yes").code == 3
    assert "keeping volume/shop/primary/pg_data" in site.ok("delete", "-f", "-", stdin=json.dumps(a_compose_file()))
    site.await_state("Unused")
    assert site.rmctl("delete", "volume/shop/pg_data").code == site.rmctl("volume", "restore", "shop/pg_data").code == 2
    restored = site.ok("volume", "restore", "shop/pg_data", "--yes")
    assert f"was restored from backup {snapshot} on a" in restored
    assert "To go back: rmctl volume adopt volume/shop/primary/pg_data --copy " in restored
    assert "reusing volume/shop/" in site.apply(a_compose_file())
    assert site.rows() == 1000
    assert "backed up " in site.ok("get", "volumes")
    assert 'rm_volume_last_backup_seconds{name="shop/primary/pg_data",project="default"} 1' in site.ok("metrics")
    site.ok("delete", "-f", "-", "--delete-volumes", stdin=json.dumps(a_compose_file()))
    until(site.hosts["a"].volumes, lambda names: not names)


@night
def test_an_upgraded_compose_project_becomes_persistent_without_a_restart(empty: DatabaseSite) -> None:
    site = empty
    site.command = (sys.executable, "-P", "-m", "rmctl")
    site.environment["PYTHONPATH"] = str(unpack(SCOPED_RELEASE))
    site.server()
    site.add_node("a")
    site.apply(a_compose_file())
    site.insert(1000)
    pid = site.status(JOB)["pid"]
    site.stop_processes()
    site.command = COMMAND
    del site.environment["PYTHONPATH"]
    site.server()
    site.restart_agent("a", *site.flags)
    until(lambda: site.await_state("InUse")["persistent"])
    site.ok("wait", "bundle/shop")
    assert (site.rows(), site.status(JOB)["pid"]) == (1000, pid)
    site.apply(a_compose_file(), "--wait")  # today's conversion differs, so this restarts the service once
    assert site.rows() == 1000
    site.ok("delete", "bundle/shop")
    site.await_state("Unused")
    site.apply(a_compose_file())
    assert site.rows() == 1000


@night
def test_a_scoped_volume_starts_empty_until_undo_or_adopt_brings_its_data_back(empty: DatabaseSite) -> None:
    site = empty
    site.server()
    site.add_node("a")
    site.apply(a_bundle(persistentVolumes=False))
    site.insert(1000)
    assert "`rmctl undo bundle/shop` brings the data back for 7 days" in site.ok("delete", "bundle/shop")
    site.ok("undo", "bundle/shop")
    assert site.rows() == 1000
    site.ok("delete", "bundle/shop")
    assert "retired" in site.apply(a_bundle(persistentVolumes=False))
    assert site.rows() == 0
    site.ok("volume", "adopt", "shop/pg_data", "--yes")
    assert site.rows() == 1000
    (retired,) = (copy["id"] for copy in site.status("volume/shop/pg_data")["copies"] if copy["state"] == "retired")
    site.ok("delete", "volume/shop/pg_data", "--copy", retired, "--yes")
    until(lambda: site.status("volume/shop/pg_data")["copies"], lambda copies: len(copies) == 1)


@night
def test_a_node_is_not_deleted_with_a_persistent_volume_by_accident(site: DatabaseSite) -> None:
    site.ok("delete", "bundle/shop")
    site.cut_off("a")
    refused = site.rmctl("delete", "node/a")
    assert (refused.code, "--abandon-volumes" in refused.err) == (3, True), refused
    site.ok("node", "lost", "a", "--reason", "gone")
    site.ok("delete", "node/a", "--abandon-volumes")
    site.await_state("Lost")
    site.ok("delete", "volume/shop/pg_data", "--yes")


@night
@pytest.mark.parametrize("server", ["new", "restored"])
def test_a_server_that_does_not_know_a_volume_waits_for_adopt(empty: DatabaseSite, tmp_path: Path, server: str) -> None:
    site = empty
    site.server()
    site.add_node("a")
    site.ok("backup", str(tmp_path / "old.db"))
    site.apply(a_compose_file())
    site.insert(1000)
    site.stop_processes()
    if server == "new":
        for path in (path for path in site.directory.iterdir() if path.name != "agents"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        site.server()
        site.add_node("a")
    else:
        site.ok("restore", str(tmp_path / "old.db"), "--replace")
        site.server()
        site.restart_agent("a", *site.flags)
        site.ok("resume", "server", "--yes")
    site.await_state("Unclaimed")
    site.apply(a_compose_file())
    assert "volume adopt" in await_waiting(site)
    site.ok("volume", "adopt", "--all")
    assert site.rows() == 1000


@night
def test_a_renamed_job_starts_after_the_old_one_has_exited(site: DatabaseSite) -> None:
    def logging_as(service: str) -> dict:
        compose = a_compose_file(service=service)
        script = f"trap 'sleep 3; echo -{service} >>/data/log; exit' INT; echo +{service} >>/data/log; sleep 999 & wait"
        compose["services"][service] |= {"command": ["/bin/sh", "-c", script]}
        return compose

    site.apply(logging_as("old"), "--wait")
    site.apply(logging_as("new"), "--wait")
    log = until(lambda: site.rmctl("exec", "shop/new", "--", "cat", "/data/log").out, lambda out: "+new" in out)
    assert log.split() == ["+old", "-old", "+new"]


def test_the_volume_of_an_image_survives_a_restart(site: DatabaseSite) -> None:
    count, pid = ("exec", "shop/db", "--", "/bin/sh", "-c", "echo >>/cache/n; wc -l </cache/n"), site.status(JOB)["pid"]
    assert site.ok(*count) == "1\n"
    site.ok("restart", "shop")
    until(lambda: site.status(JOB).get("pid") not in (None, pid))
    assert (site.rows(), site.ok(*count)) == (1000, "2\n")


@pytest.mark.parametrize("victim", ["nobody", *(pytest.param(name, marks=night) for name in ("server", "a", "b"))])
def test_a_drain_moves_every_acknowledged_row(site: DatabaseSite, victim: str) -> None:
    """The victim is killed once in each phase that the move is seen in."""
    site.add_node("b")
    done, acknowledged, phases = Event(), [], []

    def insert() -> None:
        while not done.wait(0.5):
            acknowledged.extend(site.sql("INSERT INTO orders DEFAULT VALUES RETURNING id").split()[:1])

    def kill_in_new_phase() -> bool:
        """Polling can miss the removal of the source, so its agent stays frozen or down until that is seen."""
        status = site.status("volume/shop/pg_data")
        phase = status.get("operation", {}).get("phase")
        phase = "removing" if any(copy["state"] == "removing" for copy in status["copies"]) else phase
        if phase and phase not in phases:
            phases.append(phase)
            site.agents["a"].popen.send_signal(signal.SIGSTOP if phase == "starting" else signal.SIGCONT)
            if (victim, phase) == ("a", "removing"):
                site.restart_agent("a", *site.flags)  # so that the kill meets the removal
            if victim == "server":
                site.process.popen.kill()
                site.process.popen.wait()
                site.process = site.server()
            else:
                site.kill_agent(victim)
                if (victim, phase) != ("a", "starting"):
                    site.restart_agent(victim, *site.flags)
        return bool(status.get("finished"))

    with ThreadPoolExecutor(1) as thread:
        inserting = thread.submit(insert)
        try:
            site.ok("drain", "a", "--move-volumes", *["--no-wait"] * (victim != "nobody"))
            until(kill_in_new_phase, timeout=400)
        finally:
            done.set()
        inserting.result()
    assert [past["phase"] for past in site.status("volume/shop/pg_data")["finished"]] == ["done"], phases
    assert (site.rows() >= 1000 + len(acknowledged), site.status(JOB)["node"]) == (True, "b")
    assert set(acknowledged) <= set(site.sql("SELECT id FROM orders").split())
    until(lambda: [copy["node"] for copy in site.status("volume/shop/pg_data")["copies"]], lambda nodes: nodes == ["b"])
    until(lambda: site.hosts["a"].podman("ps", "--quiet"), lambda running: not running)
    assert victim == "nobody" or {"filling", "stopping", "copying", "starting", "removing"} <= set(phases)
    assert [name for name in site.hosts["a"].volumes() if ".IMAGE-" not in name] == []


@night
def test_a_job_moves_with_its_owners_links_and_holes(site: DatabaseSite) -> None:
    compose = a_compose_file()
    compose["services"]["web"] = {"image": "database:1", "command": ["/bin/busybox", "sleep", "999"], "init": True}
    site.apply(compose, "--wait")
    site.add_node("b")
    script = "cd /data; mkdir x; cd x; ln -s /etc/passwd absolute; truncate -s 1G holes; ln holes hard; mkfifo pipe"
    listing = "cd /data/x; stat -c '%N %u:%g %a %h %s %b' *; stat -c '%u %a' /data"
    site.ok("exec", "shop/db", "--", "/bin/sh", "-ec", script)
    before = site.ok("exec", "shop/db", "--", "/bin/sh", "-c", listing)
    assert "was moved to b; it was unavailable for " in site.ok("migrate", "shop/db")
    assert "was moved to a" in site.ok("migrate", "shop/web")
    until(lambda: site.status("job/shop/web").get("node"), lambda node: node == "a")
    assert (site.rows(), site.ok("exec", "shop/db", "--", "/bin/sh", "-c", listing)) == (1000, before)


def test_a_lost_node_is_replaced_from_a_backup_and_its_copy_can_be_adopted_later(site: DatabaseSite) -> None:
    site.add_node("b")
    site.back_up_with(dump=BASE_BACKUP)
    site.ok("volume", "backup", "shop/pg_data")
    site.insert(5)
    site.cut_off("a")
    early = site.rmctl("volume", "restore", "shop/pg_data", "--yes")
    assert (early.code, "node lost a" in early.err) == (3, True), early
    site.ok("node", "lost", "a", "--reason", "cut off")
    assert "volume restore" in await_waiting(site)
    site.ok("volume", "restore", "bundle/shop", "--yes")
    assert (site.rows(), site.status(JOB)["node"]) == (1000, "b")
    site.restart_agent("a", *site.flags)
    until(lambda: site.hosts["a"].podman("ps", "--quiet"), lambda running: not running)
    (old,) = (copy["id"] for copy in site.status("volume/shop/pg_data")["copies"] if copy["node"] == "a")
    site.ok("volume", "adopt", "shop/pg_data", "--copy", old, "--yes")
    assert (site.rows(), site.status(JOB)["node"]) == (1005, "a")


@night
def test_a_failing_dump_adds_no_backup_and_raises_an_alert(site: DatabaseSite) -> None:
    dump = {"job": "db", "command": ["/bin/sh", "-c", "echo half; echo no such table >&2; exit 1"]}
    repository = site.back_up_with(dump=dump, maxAgeHours=0.001)
    failed = site.rmctl("volume", "backup", "shop/pg_data")
    assert (failed.code, "no such table" in failed.err) == (8, True), failed
    assert "the last backup failed" in site.ok("get", "volumes")
    assert not any(snapshot.get("tags") and "good" in snapshot["tags"] for snapshot in snapshots_in(repository))
    with a_hook() as (url, calls):
        site.ok("secret", "set", "chat", "hook", stdin=url)
        spec = {"to": [{"url": {"secret": "chat", "key": "hook"}}], "scope": "project"}
        until(lambda: "should have one every" in site.ok("why", "volume/shop/pg_data"))
        site.apply({"apiVersion": "rmctl/v1", "kind": "alert", "metadata": {"name": "ops"}, "spec": spec})
        assert [item["condition"] for item in calls.get(timeout=60)[1]["items"]] == ["BackupOverdue"]

    site.back_up_with(dump={"job": "db", "command": ["pg_dump"]})
    site.ok("volume", "backup", "shop/pg_data")
    refused = site.rmctl("volume", "restore", "shop/pg_data", "--yes")
    assert (refused.code, "volume export volume/shop/primary/pg_data --from " in refused.err) == (2, True), refused
    assert "CREATE TABLE public.orders" in site.ok("volume", "export", "shop/pg_data", "--from", "latest")


def test_the_old_backups_are_restored_after_a_new_password_is_set(site: DatabaseSite) -> None:
    site.back_up_with(stop=True)
    site.ok("volume", "backup", "shop/pg_data")
    assert "is in use by volume/shop/" in site.rmctl("secret", "delete", "backups").err
    site.ok("secret", "set", "backups", "password", stdin="another password")
    site.ok("volume", "restore", "shop/pg_data", "--yes")
    assert site.rows() == 1000


def test_a_damaged_backup_or_a_wrong_password_leaves_the_job_untouched(site: DatabaseSite) -> None:
    repository = site.back_up_with(stop=True)
    site.ok("volume", "backup", "shop/pg_data")
    assert "only its bytes were checked" in site.ok("volume", "restore", "shop/pg_data", "--verify-only")
    assert (site.rows(), len(site.ok("volume", "history", "shop/pg_data").splitlines())) == (1000, 2)
    pid = site.status(JOB)["pid"]
    damage_packs(repository)
    assert site.rmctl("volume", "restore", "shop/pg_data", "--yes").code == 8
    site.ok("secret", "set", "backups", "password", stdin="wrong")
    site.ok("secret", "delete", "backups", "oldPassword", "--force", "--reason", "to lose the password")
    failed = site.rmctl("volume", "restore", "shop/pg_data", "--yes")
    assert (failed.code, "wrong password" in failed.err) == (8, True), failed
    assert (site.rows(), site.status(JOB)["pid"]) == (1000, pid)
    until(lambda: site.status("volume/shop/pg_data")["copies"], lambda copies: len(copies) == 1)


@night
def test_the_first_backup_creates_the_repository_and_a_killed_one_does_not_block_the_next(site: DatabaseSite) -> None:
    slow = {"job": "db", "command": ["/bin/sh", "-c", "test -e /tmp/once || { touch /tmp/once; sleep 4242; }; echo ok"]}
    repository = site.back_up_with(to=str(site.backups / "new"), dump=slow, keep={"last": 1})
    until(lambda: "sleep 4242" in site.hosts["a"].podman("top", site.status(JOB)["instanceId"], "args"))
    until(lambda: list(repository.glob("locks/*")))
    assert "the backup of volume/shop/primary/pg_data was aborted" in site.ok("volume", "abort", "shop/pg_data")
    until(lambda: "sleep 4242" not in site.hosts["a"].podman("top", site.status(JOB)["instanceId"], "args"))
    for _ in range(2):
        assert "warning" not in site.ok("volume", "backup", "shop/pg_data")
    *aborted, first, second = (set(snapshot["tags"]) for snapshot in snapshots_in(repository))
    assert first == second == {"good", "dump", "bytes=3", "manual"}
    assert aborted in ([], [{"dump"}]), "restic may save a snapshot before it is killed, but that one is never good"
    shutil.rmtree(repository)
    assert "lacks the earlier backups" in site.ok("volume", "backup", "shop/pg_data")


@night
def test_a_scheduled_backup_does_not_create_a_repository_that_has_disappeared(site: DatabaseSite) -> None:
    repository = site.back_up_with(to=str(site.backups / "new"))
    site.ok("volume", "backup", "shop/pg_data")
    shutil.rmtree(repository)
    site.back_up_with(to=str(site.backups / "new"), schedule={"cron": "* * * * *"})
    failure = until(lambda: site.status("volume/shop/pg_data").get("backupFailure"), timeout=150)
    assert ("check that its file system is mounted" in failure["error"], list(repository.iterdir())) == (True, [])


@night
def test_a_backup_after_an_accident_removes_no_other(empty: DatabaseSite) -> None:
    site = empty
    site.server()
    site.add_node("a")
    site.apply(a_compose_file())
    site.insert(1000)
    policy = {"dump": {"job": "db", "command": ["/bin/sh", "-c", "echo rows"]}, "keep": {"daily": 1}}
    repository = site.back_up_with(stop=True, keep=policy["keep"])  # so that the policy takes no first backup
    site.ok("volume", "backup", "shop/pg_data")
    site.back_up_with(**policy)
    (good,) = snapshots_in(repository)
    old = add_snapshot(repository, datetime(2020, 1, 1, tzinfo=UTC), good["hostname"], "dump", "good")
    site.ok("volume", "backup", "shop/pg_data")
    history = site.ok("volume", "history", "shop/pg_data")
    assert (good["short_id"] in history, old in history) == (True, True)

    site.back_up_with(**policy, schedule={"cron": "* * * * *"})
    site.ok("wait", "volume/shop/pg_data", "--for=jsonpath={.status.finished[0].automatic}=true", "--timeout=3m")
    first, second, *scheduled = snapshots_in(repository)
    assert (first, "manual" in second["tags"], "manual" in scheduled[0]["tags"]) == (good, True, False)
    assert f"no longer retains: {old} (2020-01-01T00:00:00Z)" in site.ok("events", "volume/shop/pg_data")


@night
def test_files_may_vanish_during_a_backup(site: DatabaseSite) -> None:
    churn = "mkdir /data/t; cd /data/t; while :; do seq 300 | xargs touch; rm *; done"
    site.back_up_with()
    site.hosts["a"].podman("exec", "--detach", site.status(JOB)["instanceId"], "/bin/sh", "-c", churn)
    for _ in range(4):
        site.ok("volume", "backup", "shop/pg_data")


@night
@pytest.mark.needs("root")
@pytest.mark.parametrize("problem", ["no space left", "connection refused", "does not share"])
def test_a_repository_that_cannot_be_used_leaves_the_job_untouched(site: DatabaseSite, problem: str) -> None:
    to = {"connection refused": "s3:http://127.0.0.1:9/backups", "does not share": "/elsewhere"}.get(problem)
    repository, pid = site.back_up_with(**{"to": to, "stop": True} if to else {}), site.status(JOB)["pid"]
    if to is None:
        site.hosts["a"].mount_small_disk(repository / "data")
    failed = site.rmctl("volume", "backup", "shop/pg_data")
    assert (failed.code, problem in failed.err, site.status(JOB)["pid"]) == (8, True, pid), failed


@night
@pytest.mark.needs("root", "ssh", "sshd")
@pytest.mark.parametrize("scheme", ["s3", "sftp"])
def test_a_backup_is_restored_from_remote_storage(site: DatabaseSite, scheme: str) -> None:
    site.back_up_with(to=site.serve_storage(scheme), stop=True)
    site.ok("volume", "backup", "shop/pg_data")
    site.insert(5)
    site.ok("volume", "restore", "shop/pg_data", "--yes")
    assert site.rows() == 1000


def contents(archive: bytes) -> dict[str, tuple]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {m.name: (m.uid, m.gid, m.mode, m.isfile() and tar.extractfile(m).read()) for m in tar}


def test_an_export_is_imported_with_its_bytes_and_owners_unless_it_is_cut(site: DatabaseSite) -> None:
    assert site.rmctl("volume", "export", "shop/pg_data").code == 3
    site.ok("delete", "bundle/shop")
    archive = site.piped("volume", "export", "shop/pg_data").stdout
    external = json.dumps(a_compose_file("copy", external=True, name="orders"))
    assert "does not exist" in site.rmctl("apply", "-f", "-", stdin=external).err
    assert (imported := site.piped("volume", "import", "orders", data=archive)).returncode == 0, imported.stderr
    assert contents(site.piped("volume", "export", "orders").stdout) == contents(archive)
    site.ok("apply", "-f", "-", stdin=external)
    assert site.rows("copy/db") == 1000
    pid = site.status("job/copy/db")["pid"]
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        between_files = tar.getmembers()[100].offset
    for data in (archive[:between_files], archive[:100_001], b"not an archive", bytes(10_240), gzip.compress(b"x")):
        assert (cut := site.piped("volume", "import", "orders", "--yes", data=data)).returncode == 2, cut.stderr
    assert (site.rows("copy/db"), site.status("job/copy/db")["pid"]) == (1000, pid)
    site.ok("delete", "-f", "-", "--delete-volumes", stdin=external)
    site.await_state("Unused", "orders")


@night
def test_a_docker_volume_is_adopted_and_a_named_volume_belongs_to_its_compose_file(empty: DatabaseSite) -> None:
    site, named = empty, a_compose_file(name="orders")
    site.server()
    site.add_node("a")
    site.hosts["a"].podman("volume", "create", "legacy")
    site.ok("volume", "adopt", "old/pg_data", "--node", "a", "--engine-volume", "legacy")
    assert site.rmctl("volume", "adopt", "other", "--node", "a", "--engine-volume", "typo").code == 8
    assert "volume/orders created" in site.apply(named)
    site.insert(1000)
    site.ok("volume", "reset", "orders", "--yes")
    assert site.rows() == 0
    site.ok("delete", "-f", "-", "--delete-volumes", stdin=json.dumps(named))
    until(site.hosts["a"].volumes, lambda names: names == ["legacy"])


@night
def test_a_backup_during_a_halted_rollout_restarts_the_good_version(empty: DatabaseSite) -> None:
    site, job, volume = empty, "job/shop/web-2", "shop/primary/web-2/d"

    def release(version: str, *flags: str) -> None:
        command = ["/bin/busybox", "sh", "-c", "test $V = good && echo $V > /data/v && exec /bin/busybox sleep 1000"]
        web = {"jobName": "web", "count": 2, "image": IMAGE, "env": {"V": version}, "stopGraceSeconds": 0}
        web |= {"container": {"volumes": {"/data": "d"}, "entrypoint": command}}
        site.apply(a_bundle(volumes=[], persistentVolumes=True, update={"maxUnavailable": 2}, jobs=[web]), *flags)

    site.server()
    site.add_node("a")
    release("good", "--wait")
    site.ok("secret", "set", "backups", "password", stdin="correct horse")
    spec = {"backup": {"to": str(site.backups), "secret": "backups", "stop": True}}
    site.apply({"apiVersion": "rmctl/v1", "kind": "volume", "metadata": {"name": volume}, "spec": spec})
    release("bad")
    until(lambda: site.status("bundle/shop").get("rollout", {}).get("halt"), bool)
    pid = site.status(job)["pid"]
    assert "was backed up" in site.ok("volume", "backup", volume)
    until(lambda: site.status(job), lambda status: status["phase"] == "running" and status["pid"] != pid)
    assert "V=good" in until(lambda: site.rmctl("exec", job, "--", "/bin/busybox", "env").out, bool)
