"""A job that could not start again, because its pending update cannot run, is stopped only by what says so."""

from __future__ import annotations

from rmctl.api.http.operations.switching import request_switch
from rmctl.resources.kinds.failover import SwitchRequest
from rmctl.resources.records.effect import Deferred
from tests.fixtures.traffic_fleets import traffic_fleet_with_backup_secret  # noqa: F401
from tests.support.disrupted_shop import (
    DB,
    FAILOVER,
    NO_SECRET,
    PG,
    SHOP,
    WEB,
    apply,
    check_programs,
    drain,
    operate,
    process,
    shop,
)
from tests.support.disruptions import BACKUP, active_role, alive, protect, silence, variants, waits_for
from tests.support.elastic_fleet import ref_of
from tests.support.traffic_fleet import TRAFFIC_DRIVERS

ALL_AT_ONCE = {"update": {"strategy": "allAtOnce"}}


def with_backups(fleet, *others):
    fleet.set_up(1)
    fleet.apply(PG, {"backup": BACKUP})
    shop(fleet, *others)
    fleet.advance(5, step=5)
    return alive(fleet)["shop.primary.db"]


def test_a_job_is_not_stopped_to_join_another_while_its_own_update_cannot_start(fleet):
    fleet.set_up(1)
    check_programs(fleet)
    apply(fleet, process("db"), process("web", coLocateWith=["db"]))
    fleet.ranks["b"] = fleet.ranks["a"]
    fleet.join("b", 4, TRAFFIC_DRIVERS)
    before = alive(fleet)
    apply(fleet, process("db", **NO_SECRET), process("web", coLocateWith=["db"], command=["missing"]))
    fleet.advance(4, step=2)
    assert (alive(fleet), waits_for(fleet, DB)) == (before, "NoSecret")


def test_a_backup_waits_while_it_is_unknown_whether_the_new_image_exists(fleet):
    before = with_backups(fleet)
    fleet.pull_result = Deferred("the registry is slow", 1.0)
    shop(fleet, db={"image": "app:2"})
    operate(fleet, "backup")
    assert (alive(fleet).get("shop.primary.db"), waits_for(fleet, DB)) == (before, "Pulling")
    fleet.pull_result = None
    fleet.advance(20, step=2)
    assert (fleet.get(PG).status.finished[0].phase, fleet.is_running()) == ("done", True)


@variants("is_silent", False, True)
def test_a_backup_stops_no_job_whose_dependency_has_failed(fleet, is_silent):
    before = with_backups(fleet)
    migrate = process("migrate", runToCompletion=True)
    migrate["requirements"] |= {"onRuntimeFailure": "drop", "essential": False}
    shop(fleet, migrate, db={"after": {"migrate": "completed"}, "env": {"V": "2"}})
    fleet.exit("job/shop/primary/migrate", 1)
    operate(fleet, "backup")
    if is_silent:
        silence(fleet, "a")
        fleet.unheard.clear()
        fleet.advance(6, step=2)
    assert (alive(fleet), waits_for(fleet, DB)) == ({"shop.primary.db": before}, "DependencyFailed")
    assert "shop/primary/db has a pending update" in fleet.condition(PG)[1]


@variants("problem", NO_SECRET, {"command": ["missing"]})
def test_a_drain_moves_no_job_away_from_one_whose_update_cannot_start(fleet, problem):
    fleet.set_up(2)
    check_programs(fleet)
    apply(fleet, process("db"), process("web", coLocateWith=["db"]))
    before = alive(fleet)
    apply(fleet, process("db", **problem), process("web", coLocateWith=["db"], env={"V": "2"}))
    before["shop.primary.web"] = alive(fleet)["shop.primary.web"]
    drain(fleet, DB)
    fleet.advance(6, step=2)
    assert alive(fleet) == before
    apply(fleet, process("db", env={"V": "3"}), process("web", coLocateWith=["db"], env={"V": "2"}))
    fleet.advance(10, step=2)
    assert (fleet.is_running(), [drain.status.phase for drain in fleet.list("drain")]) == (True, ["done"])


@variants("cause", "drain", "switch")
def test_a_bundle_still_switches_away_from_a_job_that_could_not_start_again(fleet, cause):
    fleet.set_up(3)
    apply(fleet, process("web", onDemotion="restart"), **FAILOVER, **ALL_AT_ONCE)
    before = alive(fleet)
    apply(fleet, process("web", onDemotion="restart", **NO_SECRET))
    if cause == "drain":
        drain(fleet, WEB)
    else:
        fleet.write(lambda tx: request_switch(tx, ref_of(SHOP), SwitchRequest(role="backup")))
    fleet.advance(4)
    assert (active_role(fleet, SHOP)[0], alive(fleet)) == ("backup", before)


# Claims that siblings hold


def ring(*ports, **last):
    """Return one entry per port. The fields apply to the last one."""
    names = ("web", "api", "cache", "db")[-len(ports) :]
    return [
        process(name, f"{port}/tcp", **(last if name == "db" else {})) for name, port in zip(names, ports, strict=True)
    ]


@variants(("order", "size"), (1, 3), (-1, 3), (1, 4), (-1, 4))
@variants("obstacle", "Protected", "NoSecret", "NoProgram")
def test_no_job_in_a_chain_of_claims_stops_until_the_last_one_can(fleet, order, size, obstacle):
    fleet.set_up(1)
    check_programs(fleet)
    apply(fleet, *ring(*range(8710, 8710 + size))[::order])
    before, shifted = alive(fleet), range(8711, 8711 + size)
    protect(fleet, DB, 3600 if obstacle == "Protected" else None)
    problem = {"Protected": {}, "NoSecret": NO_SECRET, "NoProgram": {"command": ["missing"]}}[obstacle]
    apply(fleet, *ring(*shifted, **problem)[::order])
    assert alive(fleet) == before
    assert "shop/primary/db" in fleet.get("job/shop/primary/api").status.deferred.message
    protect(fleet, DB, None)
    apply(fleet, *ring(*shifted)[::order])
    fleet.advance(2)
    assert (fleet.is_running(), set(alive(fleet).values()) & set(before.values())) == (True, set())


@variants("order", 1, -1)
def test_three_entries_can_rotate_their_ports(fleet, order):
    fleet.set_up(1)
    check_programs(fleet)
    apply(fleet, *ring(8710, 8711, 8712)[::order])
    before = alive(fleet)
    apply(fleet, *ring(8711, 8712, 8710)[::order])
    fleet.advance(2)
    assert (fleet.is_running(), set(alive(fleet).values()) & set(before.values())) == (True, set())


def test_a_backup_stops_no_job_whose_update_needs_the_capacity_of_a_sibling_that_stays(fleet):
    before = with_backups(fleet, process("web", vcpu=3))
    db = fleet.get(SHOP).document["jobs"][0]
    apply(fleet, db | {"requirements": {"requiredCapacity": 3}, "env": {"V": "2"}}, process("web", **NO_SECRET))
    operate(fleet, "backup")
    assert alive(fleet).get("shop.primary.db") == before
