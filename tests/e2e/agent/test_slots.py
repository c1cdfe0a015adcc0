"""Slots on a real agent, with real shims and tasks: batches, time limits, logs, files and crashes."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import AsyncIterator

import pytest
from anyio import to_thread

from rmctl.agent.shim.monitor import STRAY_GRACE_SECONDS
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.effect import NO_CAPACITY, STOPPED_FIRST
from rmctl.resources.records.task_report import MAX_OUTPUT_BYTES, Task, TaskBatch
from tests.support.agent_world import alive, gone
from tests.support.scripted_arrays import Array, a_batch, outcomes
from tests.support.scripted_server import ScriptedServer, a_scripted_server
from tests.support.waiting import until

pytestmark = pytest.mark.anyio
SECRET = "correct-horse-battery"
RECORD_START = "echo $RM_TASK_INDEX >> started"
BLOCK_IN_TASK_1 = f"{RECORD_START}; if [ $RM_TASK_INDEX = 1 ]; then echo blocked; echo $$ > pid; exec sleep 1000; fi"


@pytest.fixture(scope="module")
async def server(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ScriptedServer]:
    async with a_scripted_server(tmp_path_factory.mktemp("slots"), heartbeat_seconds=0.5) as scripted:
        yield scripted


async def test_a_slot_runs_each_batch_once_and_exits_after_the_last(server: ScriptedServer) -> None:
    array = Array.of(server, f"{RECORD_START}; exit $((RM_TASK_INDEX == 1 ? 3 : 0))")
    await array.start_slots(a_batch(1, [0, 1]))
    assert outcomes(await array.progress(1, 2)) == [(0, "exit 0"), (1, "exit 3")]
    await array.start_slots(a_batch(1, [0, 1]))
    await array.run(a_batch(1, [0, 1]))
    await array.run(a_batch(2, [7], last=True))
    ended = await array.exit()
    await array.start_slots(a_batch(1, [0, 1]))
    await array.run(a_batch(3, [8]))
    assert (ended.exit.code, ended.progress.batch, outcomes(ended.progress)) == (0, 2, [(7, "exit 0")])
    assert (array.started, ended.consumption.cpu_seconds > 0) == ([0, 1, 7], True)


@pytest.mark.parametrize("on_disconnect", ["replace", "stop"], ids=["spawned", "forked"])
async def test_a_task_inherits_no_process_state_from_its_shim(server: ScriptedServer, on_disconnect: str) -> None:
    signals = "for name in PIPE INT HUP USR1; do sh -c 'kill -$0 $$' $name; echo $?; done"
    script = f"ls /proc/self/fd | xargs; cat; umask; {signals}"
    array = Array.of(server, f"({script}) 2>/dev/null", on_disconnect=on_disconnect)
    await array.start_slots(a_batch(1, [0], last=True))
    (result,) = (await array.exit()).progress.results
    assert (await array.output(0, result)).data == b"0 1 2 3\n0022\n141\n130\n129\n138\n"


async def test_references_are_resolved_per_task(server: ScriptedServer) -> None:
    script = 'echo "$0 $OUT $RM_TASK_INDEX $RM_ATTEMPT $RM_PARAM_LR $RM_PARAM_SEED"'
    array = Array.of(
        server,
        command=["sh", "-c", script, "${task.index}/${param.lr}/${param.seed}"],
        env={"OUT": "run-${task.index}"},
        parameters={"seed": "7"},
    )
    tasks = (Task(4, 2, {"lr": "${x}"}), Task(5, 1), Task(6, 1, {"lr": "2", "seed": "8"}))
    await array.start_slots(TaskBatch(1, tasks, last=True))
    results = (await array.exit()).progress.results
    problem = "command[3]: unknown reference ${param.lr}"
    assert [(result.exit.code, result.reason, (await array.output(0, result)).data) for result in results] == [
        (0, "", b"4/${x}/7 run-4 4 2 ${x} 7\n"),
        (127, problem, f"[rmctl: the task could not start: {problem}]\n".encode()),
        (0, "", b"6/2/8 run-6 6 1 2 8\n"),
    ]


async def test_a_tasks_variable_overrides_the_agents(server: ScriptedServer) -> None:
    array = Array.of(server, command=["printenv", "PATH"], env={"PATH": f"{os.defpath}:/${{task.index}}"})
    await array.start_slots(a_batch(1, [4], last=True))
    (result,) = (await array.exit()).progress.results
    assert (await array.output(4, result)).data == f"{os.defpath}:/4\n".encode()


async def test_a_missing_program_fails_the_task_but_not_the_slot(server: ScriptedServer) -> None:
    array = Array.of(server, command=["${param.program}"])
    tasks = (Task(0, 1, {"program": "no-such-program"}), Task(1, 1, {"program": "true"}))
    await array.start_slots(TaskBatch(1, tasks, last=True))
    results, problem = (await array.exit()).progress.results, "no-such-program: No such file or directory"
    assert [(result.exit.code, result.reason) for result in results] == [(127, problem), (0, "")]
    assert (await array.output(0, results[0])).data.decode() == f"[rmctl: the task could not start: {problem}]\n"


async def test_tasks_behind_a_slow_one_are_returned_and_a_stop_ends_the_running_one(server: ScriptedServer) -> None:
    array = Array.of(server, BLOCK_IN_TASK_1)
    await array.start_slots(a_batch(1, range(4)))
    assert outcomes(await array.progress(1, 3)) == [(0, "exit 0"), (2, "returned"), (3, "returned")]
    assert [(await array.output(index)).data for index in range(3)] == [b"", b"blocked\n", b""]
    executed = await server.send(exec=wire.Exec(instance_id=array.id(), argv=["cat", "started"], timeout_seconds=30))
    assert executed.executed.output == b"0\n1\n"
    await array.command(stop=True)
    ended = await array.exit()
    assert (ended.exit.cause, outcomes(ended.progress), array.started) == (
        "stopped",
        [(0, "exit 0"), (1, "stopped"), (2, "returned"), (3, "returned")],
        [0, 1],
    )


async def test_the_time_limit_applies_to_each_task(server: ScriptedServer) -> None:
    script = '[ $RM_TASK_INDEX = 1 ] || { trap "" TERM; sleep 1000; }'
    array = Array.of(server, script, time_limit_seconds=1.5, stop_grace_seconds=0.05)
    await array.start_slots(a_batch(1, [0]))
    assert outcomes(await array.progress(1, 1)) == [(0, "timeLimit")]
    await array.run(a_batch(2, [1], last=True))
    assert outcomes((await array.exit()).progress) == [(1, "exit 0")]


async def test_the_time_limit_ends_a_plain_job(server: ScriptedServer) -> None:
    job = Array.of(server, "sleep 1000", time_limit_seconds=0.1)
    await job.start_plain()
    ended = await job.exit()
    assert (ended.exit.cause, ended.reason) == ("timeLimit", "exceeded its time limit of 0.1s")


async def test_a_stop_with_a_warning_delays_sigterm_until_another_stop_cuts_it_short(server: ScriptedServer) -> None:
    script = "trap 'echo $$ >pid' USR1; echo >up; while :; do sleep 0.05; done"
    brief, long = (Array.of(server, script, warning_signal=10, warning_seconds=seconds) for seconds in (0.2, 100))
    await brief.start_slots(a_batch(1, [0]))
    await long.start_plain()
    for job in (brief, long):
        await to_thread.run_sync(until, (job.directory / "up").exists)
        await job.command(stop=True, warn=True)
    assert [result.exit.signal for result in (await brief.exit()).progress.results] == [15]
    os.kill(await long.blocked_pid(), 0)
    await long.command(stop=True)
    assert (await long.exit()).exit.signal == 15


async def test_a_limit_can_be_raised_and_lowered_while_the_job_runs(server: ScriptedServer) -> None:
    raised, clock = (Array.of(server, "sleep 1000", time_limit_seconds=3) for _ in range(2))
    await raised.start_plain()
    result = await server.send(set_time_limit=wire.SetTimeLimit(instance_id=raised.id(), seconds=1000))
    assert result.outcome == wire.Result.APPLIED
    await clock.start_plain()
    await clock.exit()
    await server.send(set_time_limit=wire.SetTimeLimit(instance_id=raised.id(), seconds=1))
    assert (await raised.exit()).reason == "exceeded its time limit of 1s"
    result = await server.send(set_time_limit=wire.SetTimeLimit(instance_id=raised.id(), seconds=1000))
    assert result.outcome == wire.Result.REJECTED


async def test_a_stop_gives_every_process_one_signal_and_the_whole_grace_period(server: ScriptedServer) -> None:
    """Each worker needs longer to save than the processes of a job that has exited by itself would get."""
    save = f"echo $0 >>signals; (sleep {STRAY_GRACE_SECONDS + 0.5} && touch $0.saved) &"
    worker = f"trap '{save}' TERM; echo $$ >$0; until [ -e $0.saved ]; do sleep 0.05; done"
    script = 'setsid sh -c "$0" detached & until [ -s detached ]; do sleep 0.05; done; sh -c "$0" pid; true'
    plain, array = (Array.of(server, command=["sh", "-c", script, worker], stop_grace_seconds=60) for _ in range(2))
    await plain.start_plain()
    await array.start_slots(a_batch(1, [0]))
    for job in (plain, array):
        await job.blocked_pid()
        await job.command(stop=True)
    for job in (plain, array):
        await job.exit()
        assert sorted(path.name for path in job.directory.glob("*.saved")) == ["detached.saved", "pid.saved"]
        assert sorted((job.directory / "signals").read_text().split()) == ["detached", "pid"]


async def test_a_process_that_outlives_its_script_is_killed_after_the_grace_period(server: ScriptedServer) -> None:
    job = Array.of(server, "(trap '' TERM; sleep 1000); true", time_limit_seconds=0.3, stop_grace_seconds=0.1)
    await job.start_plain()
    assert (await job.exit()).exit.cause == "timeLimit"


async def test_leftover_processes_are_gone_before_the_next_task_starts(server: ScriptedServer) -> None:
    array = Array.of(
        server, "if [ -e pid ]; then ! kill -0 $(cat pid); else env -i setsid sleep 1000 & echo $! > pid; fi"
    )
    await array.start_slots(a_batch(1, [0]))
    await array.progress(1, 1)
    await array.run(a_batch(2, [1], last=True))
    assert outcomes((await array.exit()).progress) == [(1, "exit 0")]


async def test_failed_tasks_send_the_masked_tail_of_their_own_output(server: ScriptedServer) -> None:
    script = "case $RM_TASK_INDEX in 0) echo fine;; 1) echo $PW; exit 1;; 2) seq 2000; exit 1;; esac"
    array = Array.of(server, script, secret_env={"PW": SECRET})
    await array.start_slots(a_batch(1, range(3), send_outputs=True))
    progress = await array.progress(1, 3)
    message = await server.message("task_outputs", lambda got: got.instance_id == array.id() and len(got.outputs) == 2)
    numbers = "".join(f"{number}\n" for number in range(1, 2001)).encode()
    assert [(output.index, output.data, output.truncated) for output in message.outputs] == [
        (1, b"***\n", False),
        (2, numbers[-MAX_OUTPUT_BYTES:], True),
    ]
    assert (await array.output(1, progress.results[1], last_lines=5)).data == b"***\n"
    assert not [path for path in server.data.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()]
    await array.run(a_batch(2, [], last=True))
    assert (await array.exit()).exit.code == 0


async def test_each_slot_rotates_only_its_own_log(server: ScriptedServer) -> None:
    array = Array.of(server, "echo begin $RM_TASK_INDEX; [ $RM_TASK_INDEX = 0 ] || seq 400000", log_mib=1)
    await array.start_slots(a_batch(1, [0], last=True))
    (quiet,) = (await array.exit()).progress.results
    await array.start_slots(a_batch(1, [1], last=True), a_batch(1, [2], last=True), first=1)
    for slot in (1, 2):
        (loud,) = (await array.exit(slot)).progress.results
        output = await array.output(slot, loud, slot)
        assert (output.data[-7:], output.removed + len(output.data), output.removed > 0) == (
            b"400000\n",
            loud.log_end,
            True,
        )
    assert (await array.output(0, quiet)).data == b"begin 0\n"


async def test_slots_share_their_files_until_the_last_one_exits(server: ScriptedServer) -> None:
    files = [wire.File(path="config", text="one"), wire.File(path="key", text=SECRET, secret=True)]
    array = Array.of(server, "echo $(cat config) $(wc -c < key); echo edited > config", files=files)
    await array.start_slots(a_batch(1, [0]))
    await array.progress(1, 1)
    await array.start_slots(a_batch(1, [1], last=True), first=1)
    await array.exit(1)
    (key,) = array.directory.glob("*/key")
    array.start.files[0].text = "two"
    await array.start_slots(a_batch(1, [2], last=True), first=2)
    await array.exit(2)
    await server.kill_agent()
    await server.start_agent()
    await array.run(a_batch(2, [3], last=True))
    outputs = [(await array.output(0, (await array.exit(slot)).progress.results[0], slot)).data for slot in range(3)]
    assert outputs == [b"edited 21\n", b"edited 21\n", b"two 21\n"]
    await to_thread.run_sync(until, lambda: not key.exists())


async def test_slots_that_cannot_start_are_reported_with_the_rejection(server: ScriptedServer) -> None:
    array = Array.of(server, "true", capacity_milli=3000)
    await array.command(2, stop=True)
    result = await array.start_slots(*[a_batch(1, [index]) for index in range(3)])
    rejections = [(await array.exit(slot)).progress.rejection for slot in (1, 2)]
    assert (result.outcome, rejections) == (wire.Result.APPLIED, [NO_CAPACITY, STOPPED_FIRST])
    await array.command(stop=True)
    await array.exit()


async def test_a_killed_shim_loses_only_the_running_task(server: ScriptedServer) -> None:
    array = Array.of(server, BLOCK_IN_TASK_1.replace("exec sleep", "exec env -i sleep"))
    await array.start_slots(a_batch(1, range(3)))
    task = await array.blocked_pid()
    os.kill(server.instances[array.id()].pid, signal.SIGKILL)
    progress = (await array.exit()).progress
    assert (outcomes(progress), progress.uncertain, alive(task)) == (
        [(0, "exit 0"), (1, "shimLost"), (2, "returned")],
        False,
        False,
    )


async def test_an_idle_slot_exits_if_its_directory_is_removed(server: ScriptedServer) -> None:
    array = Array.of(server, "true")
    await array.start_slots(a_batch(1, [0]))
    await array.progress(1, 1)
    shutil.rmtree(server.data / "instances" / array.id())
    assert (await array.exit()).progress.uncertain


async def test_a_restarted_agent_reports_what_happened_while_it_was_down(server: ScriptedServer) -> None:
    finishing, rebooted = Array.of(server, BLOCK_IN_TASK_1), Array.of(server, BLOCK_IN_TASK_1)
    await finishing.start_slots(a_batch(1, [0, 1], send_outputs=True))
    await rebooted.start_slots(a_batch(1, range(2)))
    tasks = [await array.blocked_pid() for array in (finishing, rebooted)]
    await server.kill_agent()
    shim = server.instances[rebooted.id()].pid
    for pid in (shim, *tasks):
        os.kill(pid, signal.SIGKILL)
        await gone(pid)
    shim_file = server.data / "instances" / rebooted.id() / "shim.json"
    shim_file.write_text(json.dumps(json.loads(shim_file.read_text()) | {"boot_id": "earlier"}))
    record = server.data / "instances" / finishing.id() / "tasks"
    await to_thread.run_sync(until, lambda: record.read_bytes().count(b'"exit"') == 2)
    listed = {instance.instance_id: instance.progress for instance in (await server.start_agent()).instances}
    assert [(outcomes(listed[array.id()]), listed[array.id()].uncertain) for array in (finishing, rebooted)] == [
        ([(0, "exit 0"), (1, "exit None")], False),
        ([(0, "exit 0")], True),
    ]
    outputs = await server.message("task_outputs", lambda got: got.instance_id == finishing.id())
    assert outputs.outputs[0].data == b"blocked\n"
    await finishing.start_slots(a_batch(1, [0, 1], send_outputs=True))
    await finishing.run(a_batch(1, [0, 1]))
    await finishing.run(a_batch(2, [2], last=True))
    assert (outcomes((await finishing.exit()).progress), finishing.started) == ([(2, "exit 0")], [0, 1, 2])


async def test_results_that_do_not_fit_in_a_hello_follow_it_even_after_another_crash(server: ScriptedServer) -> None:
    array = Array.of(server, BLOCK_IN_TASK_1)
    await array.start_slots(a_batch(1, [0]), a_batch(1, [1], last=True))
    await array.progress(1, 1)
    task = await array.blocked_pid()
    await server.kill_agent()
    os.kill(task, signal.SIGKILL)
    await gone(server.instances[array.id(1)].pid)
    server.received.clear()
    postpone = "from rmctl.agent.server import hello_instances as h; h.MAX_RESULT_BYTES = 0"
    die_early = "from rmctl.agent import main as m; m.Agent._report_postponed_exits = lambda self: None"
    await server.start_agent(first=f"{postpone}; {die_early}")
    await array.run(a_batch(1, [0]))  # a round trip, so that the agent has handled the Welcome
    await server.kill_agent()
    server.received.clear()
    hello = await server.start_agent(first=postpone)
    listed = [slot for slot in hello.instances if slot.job_uid == array.start.job_uid]
    assert [(slot.state, slot.progress.batch, outcomes(slot.progress)) for slot in listed] == [
        (wire.RUNNING, 1, []),
        (wire.STOPPING, 1, []),
    ]
    assert outcomes(await array.progress(1, 1)) == [(0, "exit 0")]
    assert outcomes((await array.exit(1)).progress) == [(1, "exit None")]
    await array.run(a_batch(2, [], last=True))
    await array.exit()
    await server.kill_agent()
    await server.start_agent()


async def test_the_fence_ends_busy_and_idle_slots(server: ScriptedServer) -> None:
    array = Array.of(server, BLOCK_IN_TASK_1, on_disconnect="stop")
    await server.kill_agent()
    server.fence_seconds = 2.0
    await server.start_agent()
    await array.start_slots(a_batch(1, [1, 2]), a_batch(1, []))
    await array.blocked_pid()
    await server.kill_agent()
    for slot in (0, 1):
        await gone(server.instances[array.id(slot)].pid)
    server.fence_seconds = 600.0
    await server.start_agent()
    ended = [await array.exit(slot) for slot in (0, 1)]
    assert [(slot.exit.cause, outcomes(slot.progress)) for slot in ended] == [
        ("fenced", [(1, "fenced"), (2, "returned")]),
        ("fenced", []),
    ]


async def test_each_task_has_a_directory_that_a_retry_keeps_even_with_new_files(server: ScriptedServer) -> None:
    script = 'cd "$RM_TASK_DIR" && { [ $RM_TASK_INDEX = 2 ] || echo $RM_TASK_INDEX.$RM_ATTEMPT >>attempts; }'
    array = Array.of(server, script)
    await array.start_slots(a_batch(1, [0, 1, 2], last=True))
    assert outcomes((await array.exit()).progress) == [(0, "exit 0"), (1, "exit 0"), (2, "exit 0")]
    array.start.files.add(path="config")
    await array.start_slots(TaskBatch(1, (Task(1, 2),), last=True), first=1)
    await array.exit(1)
    saved = {path.name: (path / "attempts").read_text() for path in (array.directory / ".tasks").iterdir()}
    assert saved == {"0": "0.1\n", "1": "1.1\n1.2\n"}
