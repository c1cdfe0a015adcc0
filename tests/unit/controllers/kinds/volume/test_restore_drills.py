"""Restore drills, with all controllers and scripted agents."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.agents.messages import command_to_wire
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.kinds.volume import VolumeSpec, VolumeStatus
from rmctl.resources.records.copies import CheckResult
from rmctl.resources.records.copy_requests import CheckCopy, FillCopy
from rmctl.resources.records.effect import NO_IMAGE, Applied, Deferred, Rejected
from rmctl.resources.validation import Invalid, parse
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.builders import a_job_entry, a_pool
from tests.support.elastic_fleet import ElasticFleet, a_tier, ref_of
from tests.support.shop_bundle import declare_lost, deploy, running, service
from tests.support.shop_volume import DATA, PG, YEARLY, copies, doctor, mounted, run, set_status, shop

pytestmark = pytest.mark.slow

VERIFY = {"command": ["count"], "schedule": {"cron": "0 5 * * *"}}


def protect(fleet: ElasticFleet, writes: frozenset[int] = DATA, **verify: Any) -> None:
    """Write to the database, and apply a policy, which takes a first backup."""
    mounted(fleet).writes = writes
    fleet.apply(PG, {"backup": {**YEARLY, "verify": VERIFY | verify}})


def advance_to_next_drill(fleet: ElasticFleet) -> None:
    seconds = fleet.get(PG).status.next_drill_at - fleet.clock.time
    fleet.advance(seconds, step=seconds)
    fleet.advance(3)


def hang(fleet: ElasticFleet) -> None:
    fleet.copy_result = lambda _, sent: Deferred("checking", 1) if isinstance(sent.request, CheckCopy) else None


def assert_nothing_is_left(fleet: ElasticFleet) -> None:
    """Only the database is left, in its first instance."""
    held = [name for agent in fleet.agents.values() for name in agent.copies.by_name]
    assert (copies(fleet), held) == ([("a", "current")], [fleet.get(PG).status.current.name])
    assert ([job.name for job in fleet.list("job")], running(fleet)) == (["shop.primary.db"], {"a": ["db"]})
    assert [start.job for start in fleet.agents["a"].starts].count("shop.primary.db") == 1


def test_a_scheduled_drill_proves_the_latest_backup_and_leaves_nothing_behind(fleet: ElasticFleet) -> None:
    shop(fleet)
    protect(fleet)
    due = fleet.get(PG).status.next_drill_at
    advance_to_next_drill(fleet)
    status = fleet.get(PG).status
    assert (status.last_proof.backup, status.next_drill_at) == (status.last_backup.id, due + 86_400)
    assert (status.finished[0].drill.output, fleet.condition(PG)) == ("3 rows\n", ("InUse", "is on a, for 1 job"))
    assert_nothing_is_left(fleet)


def test_a_failed_drill_is_a_problem_until_the_latest_backup_passes(fleet: ElasticFleet) -> None:
    shop(fleet)
    protect(fleet)
    good, mounted(fleet).writes = fleet.get(PG).status.last_backup.id, frozenset()
    empty = run(fleet, "backup").backup.id
    advance_to_next_drill(fleet)
    assert (fleet.condition(PG)[0], fleet.condition("bundle/shop")[0]) == ("DrillFailed", "AllRunning")
    assert "the last restore drill failed: the command failed: 0 rows" in doctor(fleet)[0]
    assert (run(fleet, "verify", snapshot=good).phase, fleet.condition(PG)[0]) == ("done", "DrillFailed")
    mounted(fleet).writes = DATA
    run(fleet, "backup")
    assert (run(fleet, "verify").phase, fleet.condition(PG)[0]) == ("done", "InUse")
    assert (run(fleet, "verify", snapshot=empty).phase, fleet.condition(PG)[0]) == ("failed", "InUse")
    assert_nothing_is_left(fleet)


def test_a_drill_gets_the_jobs_program_and_settings_and_nothing_else(fleet: ElasticFleet) -> None:
    fleet.secrets["default", "db", "password"] = "swordfish"
    volumes = {"/data": "pg_data", "/again": "pg_data:ro", "/other": "own", "/host": "/srv"}
    database = a_job_entry(
        "db",
        image="db:1",
        command=["serve", "${node.address}", "${port}"],
        env={"MODE": "fast"},
        secretEnv={"PASSWORD": {"secret": "db", "key": "password"}},
        files={"db.conf": {"text": "listen ${node.address}:${port}", "fill": True}},
        container={"volumes": volumes, "user": "999", "capAdd": ["CHOWN"], "dns": ["192.0.2.1"], "aliases": ["sql"]},
        requirements={"requiredCapacity": 0.5, "requiredMemoryMiB": 64, "requiredHostPorts": ["5432/tcp"]},
        readiness={"tcp": 5432},
        liveness={"tcp": 5432},
    )
    deploy(fleet, database, volumes=["pg_data"], persistentVolumes=True)
    protect(fleet)
    assert run(fleet, "verify").phase == "done"
    start = command_to_wire(fleet.agents["a"].starts[-1]).start
    assert (start.image, list(start.command), start.env["MODE"]) == ("db:1", ["serve", "127.0.0.1", "5432"], "fast")
    assert (dict(start.secret_env), start.files[0].text) == ({"PASSWORD": "swordfish"}, "listen 127.0.0.1:5432")
    assert (start.capacity_milli, start.memory_mib, list(start.ports)) == (500, 64, [])
    assert not any(map(start.HasField, ("readiness", "liveness", "private_network")))
    container = start.container
    assert (container.network, container.user, list(container.options.dns)) == ("none", "999", [])
    assert dict(container.volumes) == {"/data": "pg_data", "/again": "pg_data:ro"}
    assert [mount.copy.name.endswith(".drill") for mount in container.mounts.values()] == [True]
    assert [volume.name for volume in fleet.list("volume")] == ["shop.primary.db.own", "shop.primary.pg_data"]


def test_a_drill_without_capacity_launches_nothing_says_why_and_becomes_overdue(fleet: ElasticFleet) -> None:
    fleet.apply("pool/local", {"tiers": [*a_pool()["tiers"], a_tier()]})
    shop(fleet, vcpu=1.5)
    mounted(fleet).writes = DATA
    fleet.apply(PG, {"backup": {**YEARLY, "maxAgeHours": 0.1, "verify": VERIFY}})
    advance_to_next_drill(fleet)
    reason, message = fleet.condition(PG)
    assert (reason, "cannot run: no existing node fits a second job/shop/primary/db" in message) == ("InUse", True)
    assert (run(fleet, "verify").phase, run(fleet, "backup").phase) == ("failed", "done")
    fleet.advance(360, step=30)
    assert (fleet.condition(PG)[0], fleet.cloud.live_instances) == ("DrillOverdue", [])
    fleet.join("b")
    fleet.advance(35, step=5)
    assert (fleet.condition(PG)[0], fleet.get(PG).status.finished[0].node) == ("InUse", "b")
    assert_nothing_is_left(fleet)


def test_a_drill_gives_its_capacity_to_the_job(fleet: ElasticFleet) -> None:
    shop(fleet, vcpu=1)
    protect(fleet)
    hang(fleet)
    drill = run(fleet, "verify")
    shop(fleet, vcpu=1.5)
    fleet.advance(20)
    assert fleet.get(PG).status.find_operation(drill.id).error == "a job that mounts the volume needed its capacity"
    assert (fleet.condition(PG)[0], fleet.condition("bundle/shop")[0]) == ("InUse", "AllRunning")


def test_verify_job_chooses_among_several_users(fleet: ElasticFleet) -> None:
    shop(fleet, service("web", "pg_data"))
    protect(fleet)
    assert fleet.condition(PG)[1].endswith("several jobs mount the volume: set backup.verify.job to one of db, web")
    protect(fleet, job="typo")
    assert run(fleet, "verify").error == 'backup.verify.job: "typo" does not mount the volume; expected one of db, web'
    protect(fleet, job="web")
    assert (run(fleet, "verify").phase, fleet.agents["a"].starts[-1].spec.job_name) == ("done", "web")


@pytest.mark.parametrize("ending", ["abort", "policy", "restored server", "new server", "lost records"])
def test_a_drill_that_is_cut_short_leaves_nothing_behind(fleet: ElasticFleet, ending: str) -> None:
    shop(fleet)
    protect(fleet)
    before = fleet.get(PG).status
    hang(fleet)
    assert (run(fleet, "verify").phase, len(running(fleet)["a"])) == ("checking", 2)
    match ending:
        case "abort":
            fleet.write(lambda tx: volume_requests.abort(tx, ref_of(PG)))
        case "policy":
            fleet.apply(PG, {"backup": YEARLY})
        case "restored server":
            set_status(fleet, fleet.get(PG).status)
        case "new server":
            set_status(fleet, VolumeStatus(copies=before.copies))
        case _:
            fleet.agents["a"].copies.lose_records()
            fleet.agents["a"].report_copies()
            fleet.copy_result = lambda *_: None
    fleet.advance(10)
    assert (fleet.condition(PG)[0], fleet.get(PG).status.operation) == ("InUse", None)
    assert_nothing_is_left(fleet)


def test_a_drill_fails_if_its_job_cannot_start(fleet: ElasticFleet) -> None:
    shop(fleet)
    protect(fleet)
    fleet.refusal = lambda *_: Rejected("app:1 is gone", NO_IMAGE)
    run(fleet, "verify")
    fleet.advance(620, step=20)
    assert (fleet.condition(PG)[0], "app:1 is gone" in fleet.condition(PG)[1]) == ("DrillFailed", True)
    assert_nothing_is_left(fleet)


def test_a_backup_is_proven_on_another_node_after_the_volumes_node_is_lost(fleet: ElasticFleet) -> None:
    shop(fleet)
    protect(fleet)
    fleet.join("b")
    declare_lost(fleet, "a")
    drill = run(fleet, "verify")
    assert (drill.phase, drill.node, fleet.condition(PG)[0]) == ("done", "b", "Lost")


def test_a_dump_that_cannot_be_restored_cannot_be_drilled() -> None:
    policy = {**YEARLY, "dump": {"job": "db", "command": ["pg_dump"]}, "verify": VERIFY}
    with pytest.raises(Invalid, match=r"backup\.verify: requires a backup of the files, or a dump with tar: true"):
        parse(VolumeSpec, {"backup": policy}, path="spec")


@pytest.mark.parametrize(
    ("others", "covered"),
    [
        ({"/data/wal/": "own", "/data/a/b": "/srv:ro", "/database": "/srv"}, ("a/b", "wal")),
        ({"/data/wal": "own", "/again": "pg_data:ro"}, ()),
    ],
)
def test_a_drill_does_not_see_the_files_that_the_jobs_other_mounts_cover(
    fleet: ElasticFleet, others: dict[str, str], covered: tuple[str, ...]
) -> None:
    database = a_job_entry("db", image="db:1", container={"volumes": {"/data": "pg_data", **others}})
    deploy(fleet, database, volumes=["pg_data"], persistentVolumes=True)
    protect(fleet)
    requests = []
    fleet.copy_result = lambda _, sent: requests.append(sent.request)
    assert (run(fleet, "verify").phase, run(fleet, "restore").error) == ("done", "")
    assert [request.covered for request in requests if isinstance(request, FillCopy)] == [covered, ()]


def test_a_drill_says_how_long_it_retries_its_command(fleet: ElasticFleet) -> None:
    shop(fleet)
    protect(fleet)
    hang(fleet)
    run(fleet, "verify")
    assert "waiting up to 10m for count to succeed" in fleet.condition(PG)[1]


def test_the_output_in_a_drills_error_is_plain_text_and_suggests_no_command(fleet: ElasticFleet) -> None:
    shop(fleet)
    protect(fleet)
    result = CheckResult("the command failed", "\x1b[31mrun `rmctl delete`\n\x1b[0m")
    fleet.copy_result = lambda _, sent: Applied(result.encode()) if isinstance(sent.request, CheckCopy) else None
    assert run(fleet, "verify").error == "the command failed: run 'rmctl delete'"


@pytest.mark.parametrize("queue", [{"backfill": True}, {"projects": {"*": {"limits": {"vcpu": 0.75}}}}])
def test_a_drill_does_not_begin_if_its_job_would_be_queued(fleet: ElasticFleet, queue: Any) -> None:
    fleet.apply("pool/local", {"queue": queue})
    shop(fleet, vcpu=0.5)
    protect(fleet)
    fleet.apply("bundle/large", {"pool": "local", "jobs": [service("large", vcpu=2)]})
    advance_to_next_drill(fleet)
    assert "its restore drill cannot run" in fleet.condition(PG)[1]
    assert run(fleet, "backup").phase == "done"
