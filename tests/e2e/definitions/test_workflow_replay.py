"""Under real servers, on both stores, a resumed run continues as if it had never stopped."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rmctl.controllers.definitions.ipc.guard import is_alive
from tests.support.workflow_site import WorkflowSite, a_site

pytestmark = pytest.mark.req("T45")


@pytest.fixture(scope="module", params=["store", pytest.param("postgres", marks=pytest.mark.night)])
def site(request: pytest.FixtureRequest) -> Iterator[WorkflowSite]:
    with a_site(request.param) as site:
        yield site


def test_results_and_handled_errors_are_the_same_after_an_approval(site: WorkflowSite) -> None:
    site.start(
        "deploy",
        """
    plan = ctx.step("plan", lambda: {"staging": {80: ("web",)}, "prod": {80: ("db",)}})
    ctx.step("outer", lambda: ctx.step("inner", list))
    for error, clause in ((ConnectionError(), ConnectionError), (Busy(), Busy), (KeyError(), StepFailed)):
        try:
            ctx.step(clause.__name__, lambda: fail(error), manual=clause is Busy)
        except clause:
            ctx.step(f"after {clause.__name__}", lambda: note("handled"))
    for i, env in enumerate(plan):
        ctx.step(f"deploy-{i}", lambda: note(f"{env} {plan[env][80]}"))
        if i == 0:
            note(ctx.checkpoint("approval"))
""",
    )
    assert site.resume("deploy", "--value", '{"by": "me", "at": 1}')["state"] == "succeeded"
    assert site.log("deploy") == [*["handled"] * 3, "staging ('web',)", "{'by': 'me', 'at': 1}", "prod ('db',)"]


def test_a_run_stops_at_a_renamed_step_and_continues_once_the_code_is_restored(site: WorkflowSite) -> None:
    body = """
    ctx.step("charge", lambda: note("charged"), manual=True)
    ctx.checkpoint("approval")
    ctx.step("ship", lambda: note("shipped"))
"""
    site.start("bill", body)
    site.settled("bill")
    site.write("bill", body.replace('"charge"', '"charge-card"'))
    run = site.resume("bill")
    assert (run["state"], site.log("bill")) == ("waiting", ["charged"])
    assert 'stopped before "charge-card": the workflow skipped its recorded step "charge"' in run["error"]
    assert 'stopped before "charge-card"' in site.fleets[0].rmctl("why", "task/bill").out
    site.write("bill", body)
    assert (site.resume("bill")["state"], site.log("bill")) == ("succeeded", ["charged", "shipped"])


def test_a_step_that_timed_out_is_recorded_and_does_not_run_again(site: WorkflowSite) -> None:
    site.start(
        "late",
        """
    try:
        await asyncio.wait_for(ctx.step("primary", lambda: note("primary") or asyncio.Future()), 1)
    except TimeoutError:
        await ctx.checkpoint("approval")
        await ctx.step("fallback", lambda: note("fallback"))
""",
    )
    assert [step["state"] for step in site.settled("late")["steps"]] == ["failed", "started"]
    assert (site.resume("late")["state"], site.log("late")) == ("succeeded", ["primary", "fallback"])


def test_a_checkpoint_lets_concurrent_steps_finish(site: WorkflowSite) -> None:
    site.start(
        "fan",
        """
    async def work(name):
        note(f"begin {name}")
        await asyncio.sleep(0.2)
        note(f"end {name}")
    await asyncio.gather(
        ctx.checkpoint("approval"), ctx.step("a", lambda: work("a"), manual=True), ctx.step("b", lambda: work("b"))
    )
""",
    )
    assert {step["name"]: step["state"] for step in site.settled("fan")["steps"]} == {
        "a": "done",
        "b": "done",
        "approval": "started",
    }
    assert (site.resume("fan")["state"], site.log("fan")) == ("succeeded", ["begin a", "begin b", "end a", "end b"])


def test_a_set_has_the_same_order_in_a_new_process(site: WorkflowSite) -> None:
    body = """
    note(["".join(set("abcdefghijklmnop")), os.environ.get("PYTHONHASHSEED")])
    ctx.checkpoint("approval")
"""
    site.start("sets", body)
    site.settled("sets")
    site.write("sets", f"{body}# a changed file gets a new runner")
    site.resume("sets")
    first, replayed = site.log("sets")
    assert (replayed, first.endswith("None]")) == (first, True)


def test_a_checkpoint_inside_a_step_does_not_count_as_skipped(site: WorkflowSite) -> None:
    site.start(
        "nest",
        """
    answer = ctx.step("outer", lambda: ctx.checkpoint("inner"))
    ctx.checkpoint("approval")
    ctx.step("ship", lambda: note(answer))
""",
    )
    assert site.resume("nest", "--value", "7")["waitsFor"] == "approval"
    assert (site.resume("nest")["state"], site.log("nest")) == ("succeeded", ["7"])


@pytest.mark.night
def test_a_run_can_be_resumed_any_number_of_times(site: WorkflowSite) -> None:
    site.start("gates", '    for number in range(22):\n        ctx.checkpoint(f"gate-{number}")\n')
    runs = [site.resume("gates") for _ in range(22)]
    assert [(run["state"], run["attempt"]) for run in runs] == [*[("waiting", 1)] * 21, ("succeeded", 1)]


def test_a_result_with_a_secret_can_be_replayed_and_is_not_shown(site: WorkflowSite) -> None:
    site.start("login", '    note(ctx.step("token", lambda: os.environ["TOKEN"]))\n')
    assert (site.settled("login")["state"], site.log("login")) == ("succeeded", ["hunter2-hunter2"])
    shown = site.rmctl("describe", "task/login") + site.rmctl("runs", "-o", "json")
    assert "WorkflowReplayDiffers" not in shown
    assert "hunter2" not in shown


def test_a_failure_stops_a_concurrent_step_that_runs_in_a_thread(site: WorkflowSite) -> None:
    site.start(
        "threads",
        """
    import subprocess
    def build():
        child = subprocess.Popen(["sleep", "600"])
        note(child.pid)
        child.wait()
    async def check():
        while not os.path.exists(params["log"]) or not os.path.getsize(params["log"]):
            await asyncio.sleep(0.02)
        raise Busy("no licence")
    await asyncio.gather(ctx.step("build", lambda: asyncio.to_thread(build)), ctx.step("check", check))
""",
    )
    run = site.settled("threads")
    assert (run["state"], "no licence" in run["error"]) == ("failed", True)
    assert not is_alive(int(site.log("threads")[0]))
