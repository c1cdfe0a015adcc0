"""What an update checks before it stops the old instance: the program, and older instances on lost nodes."""

from __future__ import annotations

import pytest

from rmctl.resources.records.effect import NO_PROGRAM, UNSUPPORTED
from rmctl.resources.version import VERSION
from tests.support.builders import a_pool
from tests.support.job_situations import TIER, elastic
from tests.support.job_stage import JobStage, a_job, a_pool_resource, complete_start, stage

CURRENT_AGENT = {"rmctl/driver.process": (VERSION, "system")}
MISSING = "pyhton3: No such file or directory"


def mistyped(version: str = VERSION, **spec: object) -> JobStage:
    """A job on node-a whose command has just been changed."""
    env = JobStage(a_job(**spec))
    for name in ("node-a", "node-b"):
        env.node(name, labels={"rmctl/driver.process": (version, "system")})
    env.up().spec(command=["pyhton3"]).run()
    return env


def check_on(env: JobStage, node: str) -> str:
    return f"pull/{env.job.generation}/{node}/program"


def refuse(env: JobStage, *nodes: str) -> JobStage:
    for node in nodes:
        env.respond(check_on(env, node), "pending", code=NO_PROGRAM, error=MISSING).run()
    return env


def stopped(env: JobStage) -> list[str]:
    return [effect.target for effect in env.effects.values() if effect.kind == "StopJob"]


def test_the_old_instance_runs_until_its_node_has_found_the_program():
    env = mistyped()
    message = "is running on node-a with its old spec: looking for its program on node-a"
    assert (env.condition_tuple(), stopped(env)) == (("False", "Starting", message), [])
    env.respond(check_on(env, "node-a"), "applied").run()
    assert stopped(env) == ["node-a"]


def test_a_program_that_no_node_has_stalls_the_update_until_it_is_installed():
    env = refuse(mistyped(), "node-a", "node-b")
    advice = "Correct the command, or install the program"
    assert env.condition_tuple("Stalled") == ("True", "NoProgram", f"{MISSING} on node-a, node-b. {advice}")
    assert (stopped(env), env.job.status.kept) == ([], True)
    env.respond(check_on(env, "node-b"), "applied").run()
    env.report("exited", "u-1.1.1", code=0).run()
    assert (complete_start(env).job.status.node, env.effects["pull/2/node-a/program"].code) == ("node-b", "cancelled")


def test_an_undo_leaves_the_old_instance_alone_and_cancels_the_checks():
    env = refuse(mistyped(), "node-a", "node-b")
    env.spec(command=["run"]).run()
    assert (env.condition_tuple()[:2], stopped(env)) == (("True", "Running"), [])
    assert all(effect.final for effect in env.effects.values())


def test_restarting_the_job_checks_the_program_too():
    env = refuse(mistyped(), "node-a", "node-b")
    env.spec(restartedAt="2026-01-01T00:00:00Z").run()
    assert (refuse(env, "node-a", "node-b").job.status.deferred.reason, stopped(env)) == ("NoProgram", [])


def test_a_check_that_the_agent_rejects_does_not_block_the_update():
    env = mistyped()
    env.respond(check_on(env, "node-a"), "rejected", code=UNSUPPORTED).run()
    assert stopped(env) == ["node-a"]


def test_a_program_that_no_node_has_is_looked_for_on_one_new_instance():
    env = elastic().node("node-a", labels=CURRENT_AGENT)
    env.pool = a_pool_resource(tiers=[*a_pool()["tiers"], TIER])
    env.up().spec(command=["pyhton3"]).run()
    (launched,) = refuse(env, "node-a").machines
    env.node(launched, labels=CURRENT_AGENT).respond("prepare/1/2", "rejected", code=NO_PROGRAM, error=MISSING).settle()
    refuse(env, launched).settle()
    assert (env.job.status.deferred.reason, list(env.machines), stopped(env)) == ("ReplacementFailed", [launched], [])


def test_co_located_jobs_may_leave_for_a_node_that_has_the_program():
    env = mistyped(coLocateWith=["db"])
    env.peer("ch.primary.db", spec={"coLocateWith": ["web"]}).siblings.clear()
    env.sibling("ch.primary.db", on="node-a", coLocateWith=["web"])
    assert check_on(env, "node-b") in refuse(env, "node-a").effects


@pytest.mark.parametrize("rule", ["stop", "hold"])
@pytest.mark.parametrize("change", [{"restartedAt": "2026-01-01T00:00:00Z"}, {"command": ["other"]}])
def test_a_restart_waits_while_an_instance_on_a_lost_node_would_block_its_start(rule, change):
    env = stage().up().state("node-a", silent=True, lost=True, connected=False)
    env.run()
    complete_start(env).spec(onDisconnect=rule, **change).run()
    message = (
        "is running on node-b with its old spec: an older instance may still be running on node-a, and with "
        f"onDisconnect: {rule} no new instance can start until node-a returns. "
        "If that machine is down for good, run `rmctl node lost node-a`"
    )
    assert (env.condition_tuple(), stopped(env)) == (("False", "WaitingForNode", message), [])
    env.state("node-a", abandoned=True).run()
    assert stopped(env) == ["node-b"]


def test_a_migration_does_not_wait_for_an_instance_on_a_lost_node():
    env = stage("node-a", "node-b", "node-c").up().state("node-a", silent=True, lost=True, connected=False)
    env.run()
    complete_start(env).spec(onDisconnect="hold").migrate().run()
    env.respond("prepare/1/3", "applied").report("prepared", "u-1.1.3").run()
    env.report("exited", "u-1.1.2", code=0).run()
    assert env.effects["begin/1/3"].target == "node-c"
