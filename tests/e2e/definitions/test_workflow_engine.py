"""Workflows in real processes: each step is recorded once, runs resume after a kill, and operators resolve doubt."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.operations.workflow_runs import fork_run as fork
from rmctl.api.http.problems import Problem
from rmctl.controllers.definitions.workflows.scheduler import MAX_DEATHS
from rmctl.resources.names import Ref
from rmctl.resources.records.workflow_run import RunRecord, RunRequest
from rmctl.store import pauses, queue, resources, workflow_runs, workflow_steps
from tests.support.build_workflow import SLOW, put, request_run, run, seen
from tests.support.database_limit import limit
from tests.support.definition_host import HostHarness, a_host_harness, has_exited, run_until_second_step
from tests.support.waiting import until

STEPS = """
@workflow("build")
def build(ctx, params):
    directory = params["directory"]
    a = ctx.step("a", lambda: note(directory, "a"))
    b = ctx.step("b", lambda: {body})
    c = ctx.step("c", lambda: note(directory, "c"))
    return {{"made": [a, b, c]}}
"""


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[HostHarness]:
    with a_host_harness(tmp_path) as opened:
        opened.put("site")
        yield opened


def steps(harness: HostHarness, run_id: str) -> list[tuple[str, str]]:
    with harness.store.read() as tx:
        return [(step.name, step.state) for step in workflow_steps.list_of(tx, run_id)]


def enqueue_count(harness: HostHarness) -> int:
    with harness.store.read() as tx:
        return sum(row.wakes for row in queue.list_all(tx))


@pytest.mark.req("T42", "T44")
def test_a_workflow_runs_to_completion_and_enqueues_its_parent(harness: HostHarness) -> None:
    put(harness, STEPS.format(body='note(directory, "b")'))
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    record = run(harness, run_id)
    assert (record.state, record.result, record.epoch) == ("succeeded", {"made": ["A", "B", "C"]}, 1)
    assert steps(harness, run_id) == [("a", "done"), ("b", "done"), ("c", "done")]
    assert enqueue_count(harness) == 1
    harness.host.engine.run(run_id)
    assert seen(harness) == ["a", "b", "c"]


@pytest.mark.req("T45")
def test_an_async_workflow_runs_to_completion(harness: HostHarness) -> None:
    put(
        harness,
        """
@workflow("build")
async def build(ctx, params):
    async def work():
        return note(params["directory"], "a")
    return await ctx.step("a", work)
""",
    )
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).result) == ("succeeded", "A")


KILLED = """
def work(directory, name):
    for when in ("before", "after"):
        marker = Path(directory, f"{when}-{name}")
        if when == "after":
            note(directory, name)
        if not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(600)
    return name

@workflow("build")
def build(ctx, params):
    return "".join(ctx.step(n, lambda n=n: work(params["directory"], n)) for n in "abc")

"""


@pytest.mark.req("T45")
def test_a_run_killed_at_every_step_resumes_after_the_last_recorded_step(harness: HostHarness) -> None:
    """Kills before each step's work, and again before it is recorded."""
    put(harness, KILLED)
    run_id = request_run(harness)
    for _ in range(6):
        harness.host.engine.run(run_id)
        assert run(harness, run_id).state == "running"
    harness.host.engine.run(run_id)
    record = run(harness, run_id)
    assert (record.state, record.result, record.epoch, record.attempt) == ("succeeded", "abc", 7, 1)
    assert seen(harness) == list("aabbcc")
    assert steps(harness, run_id) == [("a", "done"), ("b", "done"), ("c", "done")]


@pytest.mark.req("T45")
def test_a_manual_step_with_an_unknown_outcome_waits_for_an_operator(harness: HostHarness) -> None:
    put(
        harness,
        """
def push(directory):
    note(directory, "pushed")
    os._exit(3)

@workflow("build")
def build(ctx, params):
    first = ctx.step("first", lambda: note(params["directory"], "first"))
    return [first, ctx.step("push", lambda: push(params["directory"]), manual=True)]
""",
    )
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    harness.host.engine.run(run_id)
    record = run(harness, run_id)
    assert (record.state, record.waits_for, seen(harness)) == ("waiting", "push", ["first", "pushed"])
    harness.host.engine.run(run_id)
    assert seen(harness) == ["first", "pushed"]
    harness.store.write(lambda tx: workflow_steps.resolve(tx, run(harness, run_id), happened=True, result="by hand"))
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).result) == ("succeeded", ["FIRST", "by hand"])


@pytest.mark.req("T46")
def test_steps_with_unknown_outcomes_are_reported_before_the_parent_is_deleted(harness: HostHarness) -> None:
    certain = 'ctx.step("b", lambda: os._exit(3))'
    put(harness, STEPS.format(body="os._exit(3)").replace(certain, certain.replace("(3))", "(3), manual=True)")))
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    owner = run(harness, run_id).owner

    harness.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, owner)))
    harness.run()
    messages = harness.events(owner)
    assert any("the outcome of these steps is unknown: b" in message for message in messages)
    with harness.store.read() as tx:
        assert resources.find(tx, owner) is None


@pytest.mark.req("T43")
@pytest.mark.parametrize(
    ("body", "why"),
    [
        ("1 / 0", "ZeroDivisionError: division by zero"),
        ("sys.exit(2)", "sys.exit(2)"),
        ("object()", "JSON serializable"),
        ('"x" * 9_000_000', "the result is 9000002 bytes, but the limit is 4194304"),
    ],
)
def test_a_step_that_raises_fails_the_run(harness: HostHarness, body: str, why: str) -> None:
    put(harness, STEPS.format(body=body))
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    record = run(harness, run_id)
    assert record.state == "failed"
    assert why in str(record.error)
    assert seen(harness) == ["a"]


@pytest.mark.req("T43", "T45")
def test_a_run_that_keeps_crashing_its_process_is_marked_as_interrupted(
    harness: HostHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rmctl.controllers.definitions.workflows.scheduler.MAX_DEATHS", 2)
    put(harness, STEPS.format(body="os._exit(3)"))
    run_id = request_run(harness)
    for _ in range(4):  # the first execution finishes a step
        harness.host.engine.run(run_id)
    error = "the workflow process died or was stopped 2 times without finishing a step"
    assert (run(harness, run_id).state, run(harness, run_id).error) == ("interrupted", error)


@pytest.mark.req("T43", "T45")
def test_each_attempt_of_a_run_that_keeps_crashing_its_server_is_marked_as_interrupted(harness: HostHarness) -> None:
    """Each dead server leaves only a started execution behind."""
    put(harness, STEPS.format(body="None"))
    run_id = request_run(harness)

    def crash(tx: Any) -> RunRecord:
        return [workflow_runs.begin(tx, run_id) for _ in range(MAX_DEATHS)][-1]

    def crash_after_a_step(tx: Any) -> None:
        last = crash(tx)
        workflow_steps.begin(tx, last, "a", manual=False)
        workflow_steps.end(tx, last, "a")

    harness.store.write(crash_after_a_step)
    for _ in range(2):
        harness.store.write(crash)
        harness.host.engine.run(run_id)
        assert (run(harness, run_id).state, seen(harness)) == ("interrupted", [])
        run_id = request_another_run(harness)


@pytest.mark.req("T43", "T45")
def test_recorded_steps_are_not_repeated_after_an_interruption(harness: HostHarness) -> None:
    """Steps, manual steps and checkpoint responses all survive a temporarily missing or broken workflow file."""
    body = 'note(directory, "b"), manual=True)\n    ctx.checkpoint("asked"'
    put(harness, STEPS.format(body=body))
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    harness.store.write(lambda tx: workflow_steps.resolve(tx, run(harness, run_id), happened=True, result="yes"))
    file = harness.workflows / "build.workflow.py"
    for break_file in (file.unlink, file.unlink, lambda: file.write_text("def broken(")):
        break_file()
        harness.host.engine.run(run_id)
        assert (run(harness, run_id).state, steps(harness, run_id)[-1]) == ("interrupted", ("asked", "done"))
        put(harness, STEPS.format(body=body))
        run_id = request_another_run(harness)
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).attempt) == ("succeeded", 4)
    assert seen(harness) == ["a", "b", "c"]
    with pytest.raises(Problem, match="attempt 4 has superseded it"):
        harness.store.write(lambda tx: fork(tx, run(harness, str(run(harness, run_id).forked_from)), run_id))


def request_another_run(harness: HostHarness, *, key: str = "k", **more: Any) -> str:
    owner = harness.get(Ref("site", "s", "default"))
    request = RunRequest(key, "build", {"directory": str(harness.directory), **more})
    return harness.store.write(lambda tx: workflow_runs.ensure(tx, owner, request)).run_id


@pytest.mark.req("T49", "T50")
def test_threads_that_outlive_their_run_cannot_record_steps_in_another(harness: HostHarness) -> None:
    """Their process is not reused for another run either."""
    put(
        harness,
        """
@workflow("build")
def build(ctx, params):
    def late():
        while not Path(params["directory"], "go").exists():
            time.sleep(0.01)
        ctx.step("late", lambda: note(params["directory"], "late"))
    if params.get("last"):
        Path(params["directory"], "go").touch()
        return [os.getpid(), ctx.step("mine", lambda: note(params["directory"], "mine"))]
    for _ in range(3):
        threading.Thread(target=late).start()
    return os.getpid()
""",
    )
    first = request_run(harness)
    harness.host.engine.run(first)
    second = request_another_run(harness, key="other", last=True)
    harness.host.engine.run(second)
    record = run(harness, second)
    assert record.state == "succeeded"
    assert record.result == [record.result[0], "MINE"]
    assert record.result[0] != run(harness, first).result
    assert has_exited(run(harness, first).result)
    assert (steps(harness, second), seen(harness)) == ([("mine", "done")], ["mine"])


@pytest.mark.req("T42", "T45")
def test_runs_requested_while_the_engine_was_down_are_picked_up_at_startup(harness: HostHarness) -> None:
    put(harness, STEPS.format(body='note(directory, "b")'))
    run_id = request_run(harness)
    harness.host.engine._due.clear()
    harness.host.engine.start()
    until(lambda: run(harness, run_id).state == "succeeded")
    harness.host.engine.stop(timeout=120)
    assert seen(harness) == ["a", "b", "c"]


@pytest.mark.req("T46")
def test_cancelling_a_running_workflow_kills_its_process(harness: HostHarness) -> None:
    put(harness, SLOW)
    run_id = request_run(harness)
    thread, pid = run_until_second_step(harness, run_id)
    harness.store.write(lambda tx: workflow_runs.cancel(tx, run(harness, run_id), "enough"))
    thread.join()
    assert (run(harness, run_id).state, run(harness, run_id).error) == ("failed", "cancelled: enough")
    assert has_exited(pid)
    harness.host.engine.run(run_id)
    assert seen(harness) == ["a"]


STUBBORN = """
@workflow("build")
def build(ctx, params):
    directory = Path(params["directory"])
    ctx.step("a", lambda: note(directory, "a"))
    def hang():
        (directory / "pid").write_text(str(os.getpid()))
        {body}
    ctx.step("b", hang)
"""


@pytest.mark.req("T46", "T49")
@pytest.mark.parametrize("body", ["sum(range(10**12))", "os.kill(os.getpid(), signal.SIGSTOP)"], ids=["C", "stopped"])
def test_cancelling_a_run_kills_an_unresponsive_process(harness: HostHarness, body: str) -> None:
    put(harness, STUBBORN.format(body=body))
    run_id = request_run(harness)
    thread, pid = run_until_second_step(harness, run_id)
    harness.store.write(lambda tx: workflow_runs.cancel(tx, run(harness, run_id), "enough"))
    thread.join()
    assert has_exited(pid)


@pytest.mark.req("T45")
def test_stopping_the_server_mid_step_does_not_fail_the_run(harness: HostHarness) -> None:
    put(harness, SLOW)
    run_id = request_run(harness)
    thread, _pid = run_until_second_step(harness, run_id)
    harness.host.engine.stop()
    thread.join()
    assert run(harness, run_id).state == "running"
    harness.store.close()
    (harness.directory / "go").touch()
    with a_host_harness(harness.directory) as restarted:
        restarted.host.engine.run(run_id)
        record = run(restarted, run_id)
        assert (record.state, record.waits_for, record.epoch) == ("waiting", "approval", 2)
        assert seen(restarted) == ["a", "b"]


@pytest.mark.req("T45")
def test_stopping_the_server_while_a_workflow_is_loading_does_not_end_the_attempt(tmp_path: Path) -> None:
    with a_host_harness(tmp_path) as harness:
        harness.put("site")
        begun = tmp_path / "begun"
        put(harness, f"Path({str(begun)!r}).touch(); time.sleep(3600)\n")
        run_id = request_run(harness)
        thread = threading.Thread(target=harness.host.engine.run, args=(run_id,))
        thread.start()
        until(begun.exists)
        harness.host.engine.stop()
        harness.host.reconciler.stop()
        thread.join()
        assert (run(harness, run_id).state, run(harness, run_id).attempt) == ("running", 1)


@pytest.mark.req("T45")
def test_a_step_result_is_recorded_once_a_full_store_has_space_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with a_host_harness(tmp_path) as harness:
        harness.put("site")
        put(harness, SLOW.replace('return note(directory, "b")', 'return note(directory, "b") * 50_000'))
        run_id = request_run(harness)
        thread, _pid = run_until_second_step(harness, run_id)
        limit(harness.store, 0)
        (harness.directory / "go").touch()
        until(lambda: "store write failed; retrying" in capsys.readouterr().out)
        limit(harness.store, None)
        thread.join()
        assert (run(harness, run_id).state, run(harness, run_id).epoch) == ("waiting", 1)
        assert seen(harness) == ["a", "b"]


@pytest.mark.req("T45")
def test_a_run_whose_process_fails_to_start_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with a_host_harness(tmp_path) as harness:
        harness.put("site")
        put(harness, STEPS.format(body='note(directory, "b")'))
        run_id = request_run(harness)
        harness.host.engine._due.clear()
        monkeypatch.setattr("sys.executable", str(tmp_path / "gone"))
        with pytest.raises(FileNotFoundError):
            harness.host.engine.run(run_id)
        monkeypatch.undo()
        assert list(harness.host.engine._due) == [run_id]
        harness.host.engine.run(run_id)
        assert run(harness, run_id).state == "succeeded"


@pytest.mark.req("T43", "T45")
def test_a_fork_skips_completed_steps_and_retries_the_failed_one(harness: HostHarness) -> None:
    body = 'note(directory, "b") if Path(directory, "mended").exists() else 1 / 0'
    put(harness, STEPS.format(body=body))
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    assert run(harness, run_id).state == "failed"
    (harness.directory / "mended").touch()
    forked = harness.store.write(lambda tx: fork(tx, run(harness, run_id), run_id))
    harness.host.engine.run(forked.run_id)
    record = run(harness, forked.run_id)
    assert (record.state, record.result, record.attempt) == ("succeeded", {"made": ["A", "B", "C"]}, 2)
    assert record.forked_from == run_id
    assert seen(harness) == ["a", "b", "c"]


@pytest.mark.req("T45")
def test_no_run_starts_while_the_server_is_paused(harness: HostHarness) -> None:
    """A restore pauses the server like this, so that an operator can check the state first."""
    put(harness, STEPS.format(body='note(directory, "b")'))
    harness.store.write(lambda tx: pauses.hold_effects(tx, "restored", "me"))
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, seen(harness)) == ("pending", [])
    harness.host.engine._due.clear()
    harness.host.engine.start()
    harness.store.write(pauses.resume_effects)
    until(lambda: run(harness, run_id).state == "succeeded")
    assert seen(harness) == ["a", "b", "c"]


@pytest.mark.req("T45")
def test_resuming_is_not_counted_as_a_crash(harness: HostHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rmctl.controllers.definitions.workflows.scheduler.MAX_DEATHS", 2)
    put(harness, 'build = workflow("build")(lambda ctx, params: [ctx.checkpoint(name) for name in "abc"])')
    run_id = request_run(harness)
    for _ in "abc":
        harness.host.engine.run(run_id)
        harness.store.write(lambda tx: workflow_steps.resolve(tx, run(harness, run_id), happened=True, result=1))
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).result) == ("succeeded", [1, 1, 1])
