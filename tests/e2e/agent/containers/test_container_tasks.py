"""With an image, each task of a slot is a container."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator

import anyio
import pytest

from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.images import JOB_DIRECTORY
from rmctl.resources.records.task_report import TaskBatch
from tests.support import container_engine
from tests.support.container_engine import CONTAINER_PROGRAMS, Site
from tests.support.scripted_arrays import Array, a_batch, outcomes
from tests.support.scripted_server import ScriptedServer, a_scripted_server

pytestmark = [pytest.mark.anyio, pytest.mark.needs(*CONTAINER_PROGRAMS)]
site = container_engine.site


@pytest.fixture(scope="module")
async def server(tmp_path_factory: pytest.TempPathFactory, shared_engine: Site) -> AsyncIterator[ScriptedServer]:
    directory = tmp_path_factory.mktemp("tasks")
    async with a_scripted_server(directory, heartbeat_seconds=0.5, engine=f"unix:{shared_engine.socket}") as scripted:
        yield scripted


async def run(array: Array, *batches: TaskBatch) -> list[tuple[int, bytes]]:
    """Run one task per batch, and return their exit codes and output."""
    await array.start_slots(batches[0])
    results = []
    for batch in batches:
        await array.run(batch)
        (result,) = (await array.progress(batch.number, 1)).results
        results.append((result.exit.code, (await array.output(0, result)).data))
    return results


async def test_each_task_gets_a_new_container_with_the_shared_files(server: ScriptedServer, site: Site) -> None:
    script = "[ -e /used ] && echo reused; > /used; read key < /key; echo $0 $OUT $RM_TASK_INDEX $key $PW; exit $0"
    array = Array.of(
        server,
        image=f"{site.registry}/shell:1",
        command=["sh", "-c", script, "${task.index}"],
        env={"OUT": "run-${task.index}"},
        secret_env={"PW": "correct-horse"},
        files=[wire.File(path="/key", text="abc\n", secret=True)],
    )
    assert await run(array, a_batch(1, [0]), a_batch(2, [3])) == [
        (0, b"0 run-0 0 abc ***\n"),
        (3, b"3 run-3 3 abc ***\n"),
    ]
    await array.run(a_batch(3, [], last=True))
    assert ((await array.exit()).exit.code, site.podman("ps", "--all", "--quiet")) == (0, "")


async def test_the_warning_reaches_the_containers_main_process(server: ScriptedServer, site: Site) -> None:
    script = "trap 'exit 7' USR1; echo up; while :; do busybox sleep 0.1; done"
    array = Array.of(server, script, image=f"{site.registry}/shell:1", warning_signal=10, warning_seconds=100)
    await array.start_slots(a_batch(1, [0]))
    while not (await array.output(0)).data:  # noqa: ASYNC110 - the agent does not report output
        await anyio.sleep(0.1)
    await array.command(stop=True, warn=True)
    assert [result.exit.code for result in (await array.exit()).progress.results] == [7]


async def test_a_container_cannot_see_the_mounts_of_another_version(server: ScriptedServer, site: Site) -> None:
    script = f"busybox ls -A {JOB_DIRECTORY}"
    array = Array.of(server, script, image=f"{site.registry}/shell:1", files=[wire.File(path="/config")])
    await array.start_slots(a_batch(1, [], last=True))
    await array.exit()
    del array.start.files[:]
    await array.start_slots(a_batch(1, [0], last=True), first=1)
    (result,) = (await array.exit(1)).progress.results
    assert (result.exit.code, (await array.output(0, result, 1)).data) == (0, b"")


async def test_a_task_container_is_measured_and_is_removed_if_its_shim_dies(server: ScriptedServer, site: Site) -> None:
    script = 'data=$(busybox seq 1000000); busybox sleep 1000; echo "$data"'
    array = Array.of(server, script, image=f"{site.registry}/shell:1")
    await array.start_slots(a_batch(1, [0, 1]))
    await array.sample(lambda usage: usage.memory_bytes > 6_000_000)
    executed = await server.send(
        exec=wire.Exec(instance_id=array.id(), argv=["sh", "-c", "echo $RM_TASK_INDEX"], timeout_seconds=30)
    )
    os.kill(server.instances[array.id()].pid, signal.SIGKILL)
    ended = await array.exit()
    assert (executed.executed.output, outcomes(ended.progress)) == (b"0\n", [(0, "shimLost"), (1, "returned")])
    assert (ended.consumption.peak_memory_bytes > 6_000_000, site.podman("ps", "--all", "--quiet")) == (True, "")


async def test_any_user_of_an_image_can_write_to_its_own_task_directory(server: ScriptedServer, site: Site) -> None:
    script = 'echo $RM_TASK_DIR; busybox ls $RM_TASK_DIR; echo >"$RM_TASK_DIR/from-$RM_TASK_INDEX"'
    array = Array.of(server, script, image=f"{site.registry}/shell:1", container=wire.Container(user="1234"))
    assert await run(array, a_batch(1, [0]), a_batch(2, [1]), a_batch(3, [0])) == [
        (0, b"/rmctl-task\n"),
        (0, b"/rmctl-task\n"),
        (0, b"/rmctl-task\nfrom-0\n"),
    ]
    await array.run(a_batch(4, [], last=True))
    await array.exit()
