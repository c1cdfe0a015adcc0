"""A job that references other jobs' addresses waits for all of them, and restarts in place when one changes."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.job_stage import JobStage, complete_start, stage

COMMAND = ["serve", "${job.db.address}:${job.db.port}", "$${job.db.port}", "${job.web.all}"]


def place(job: str, node: str, address: str, **more: Any) -> dict[str, Any]:
    return {"job": f"ch/primary/{job}", "node": node, "address": address, "port": 5432, **more}


DB = place("db", "node-a", "10.0.0.1")
MOVED = place("db", "node-b", "10.0.0.2", movedFrom="node-a")
OWN = {"job": "ch/primary/web", "address": "${node.address}", "port": 81}


def up() -> JobStage:
    return stage(command=COMMAND, peers={"db": [DB], "web.all": [OWN]}).up()


def started(env: JobStage) -> list[Any]:
    return [
        (effect.key, effect.target, effect.request["spec"]["command"])
        for effect in env.effects.values()
        if "start" in effect.key
    ]


def test_start_command_substitutes_addresses_for_references() -> None:
    env = up()
    command = ["serve", "10.0.0.1:5432", "$${job.db.port}", "${node.address}:81"]
    assert started(env) == [("start/1/1", "node-a", command)]
    assert env.job.status.peers == {"db": "10.0.0.1:5432", "web.all": "${node.address}:81"}
    assert "peers" not in env.effects["start/1/1"].request["spec"]


def test_job_holds_its_allocation_while_waiting_for_addresses() -> None:
    env = stage(command=COMMAND, peers={"db": []}).sibling("ch.primary.db", waits=True)
    env.settle()
    message = "is assigned to node-a and is waiting for the address of db, which is waiting for a node"
    assert env.condition_tuple() == ("False", "Starting", message)
    assert (env.job.status.phase, env.job.status.address, env.effects) == ("starting", "at-node-a", {})
    env.spec(peers={"db": [DB]}).settle()
    assert [effect.target for effect in env.effects.values()] == ["node-a"]
    assert len(env.allocations) == 1


def test_missing_address_is_explained() -> None:
    for key, text in (
        ("db", "db, which is not running"),
        ("shop/db", "shop/db, which is not scheduled yet"),
        ("db.all", "db, which is not running"),
    ):
        env = stage(peers={key: []})
        env.settle()
        assert env.condition_tuple() == (
            "False",
            "Starting",
            f"is assigned to node-a and is waiting for the address of {text}",
        )


def test_address_change_restarts_the_job_in_place_without_counting_a_restart() -> None:
    env = up()
    env.node("node-0")  # sorts first, so a normal placement would prefer it
    env.spec(peers={"db": [MOVED], "web.all": [OWN]}).run()
    assert [event.message for event in env.events if event.type == "PeerMoved"] == [
        "restarted because db moved from node-a to node-b"
    ]
    assert env.job.status.phase == "stopping"
    env.report("exited", "u-1.1.1", code=0).run()
    assert started(env)[1][:2] == ("start/1/2", "node-a")
    assert started(env)[1][2][1] == "10.0.0.2:5432"
    complete_start(env)
    assert env.job.status.restarts.failed == env.job.status.restarts.last_hour == 0
    assert env.job.status.peers["db"] == "10.0.0.2:5432"
    env.settle()
    assert len(started(env)) == 2


def test_a_move_to_the_same_address_restarts_nothing() -> None:
    env = up()
    env.spec(peers={"db": [MOVED | {"address": "10.0.0.1"}], "web.all": [OWN]}).settle()
    assert (len(started(env)), env.job.status.phase) == (1, "running")


def test_address_change_does_not_reset_the_backoff() -> None:
    """Otherwise two crashing jobs that reference each other would restart forever."""
    env = up()
    env.ended(code=1)
    before = env.job.status
    assert before.phase == "backoff"
    env.spec(peers={"db": [MOVED], "web.all": [OWN]}).run()
    assert (env.job.status.restarts, env.job.status.next_start_at) == (before.restarts, before.next_start_at)
    assert env.job.status.consecutive_failures == 1


def test_cron_run_keeps_the_addresses_it_started_with() -> None:
    env = stage(schedule={"cron": "* * * * *"}, peers={"db": [DB]})
    env.run()
    assert env.job.status.schedule is not None
    assert env.job.status.schedule.next_run_time is not None
    env.now = env.job.status.schedule.next_run_time
    env.run()
    complete_start(env)
    env.spec(peers={"db": [MOVED]}).run()
    assert (env.job.status.phase, env.job.status.peers) == ("running", {"db": "10.0.0.1:5432"})


@pytest.mark.parametrize("first", ["new instance", "exit", "both"])
@pytest.mark.parametrize("strategy", ["overlap", "stopThenStart"])
def test_an_address_that_changes_during_a_move_reaches_the_instance_that_remains(strategy, first):
    env = stage(command=COMMAND[:2], peers={"db": [DB]}, migrationStrategy=strategy).up().migrate()
    env.run()
    env.spec(peers={"db": [MOVED]}).run()
    key, state = ("start/1/2", "ready") if strategy == "overlap" else ("prepare/1/2", "prepared")
    env.respond(key, "applied").run()
    if first != "exit":
        env.report(state, "u-1.1.2")
    if first == "new instance":
        env.run()
    env.report("exited", "u-1.1.1", cause="stopped").run()
    if "begin/1/2" in env.effects:
        env.respond("begin/1/2", "applied").report("ready", "u-1.1.2").run()
    assert "stop/1/2" in env.effects
    env.report("exited", "u-1.1.2", cause="stopped").reconcile_migrations().run()
    complete_start(env)
    assert (started(env)[-1][2], env.condition_tuple()[0]) == (["serve", "10.0.0.2:5432"], "True")
