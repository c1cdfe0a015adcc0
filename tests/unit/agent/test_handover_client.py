"""The Python handover client, tested against the agent's side of the protocol."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import anyio
import pytest
from anyio import to_thread

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.handover import HandoverSocket
from rmctl.agent.start_request import Applied, Outcome
from rmctl.handover import Handover
from tests.architecture.tree import ROOT
from tests.support.waiting import until

pytestmark = pytest.mark.anyio


async def ignore(_payload: str) -> None:
    """A no-op replacement for reporting to the server."""


async def run_handover(
    directory: Path, job: Callable[[Handover], Any], command: Callable[[HandoverSocket], Any], **kind: Any
) -> Any:
    """Run a job in a thread concurrently with a server command, and return both results."""
    (directory / "i1").mkdir()
    agent = HandoverSocket(InstanceDirectory(directory / "i1"), directory / "sockets" / "i1", ignore, **kind)
    assert await agent.open()
    results: dict[str, Any] = {}
    client = Handover(str(directory / "sockets" / "i1"))

    async def run_job() -> None:
        results["job"] = await to_thread.run_sync(job, client)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run_job)
        results["command"] = await command(agent)
    agent.close()
    client.close()
    return results["job"], results["command"]


def test_the_client_is_a_no_op_without_an_agent():
    handover = Handover("")
    assert handover.start("payload") is None
    handover.checkpoint(1)


async def test_the_position_is_computed_lazily_from_the_payload(tmp_path: Path):
    payloads: list[str] = []

    def position(payload: str) -> str:
        payloads.append(payload)
        return "7"

    def job(handover: Handover) -> None:
        handover.start()
        while not payloads:
            handover.checkpoint(position)

    async def move(agent: HandoverSocket) -> Outcome:
        paused = await agent.pause(1, "p")
        await agent.resume(1)
        return paused

    assert await run_handover(tmp_path, job, move) == (None, Applied(position="7"))
    assert payloads == ["p"]


async def test_a_job_that_connects_during_a_pause_responds_at_its_next_checkpoint(tmp_path: Path):
    """A job has no position until it has produced output."""
    outputs: list[int] = []

    def job(handover: Handover) -> str | None:
        until(lambda: InstanceDirectory(tmp_path / "i1").handover() is not None)
        position = handover.start()
        outputs.append(1)
        payloads: list[str] = []
        while not payloads:
            handover.checkpoint(lambda payload: payloads.append(payload) or "2")
        return position

    async def move(agent: HandoverSocket) -> Outcome:
        paused = await agent.pause(1, "p")
        await agent.resume(1)
        return paused

    assert await run_handover(tmp_path, job, move) == (None, Applied(position="2"))
    assert outputs == [1]


async def test_an_oversized_payload_raises_value_error(tmp_path: Path):
    def job(handover: Handover) -> str:
        with pytest.raises(ValueError, match=r"^payload: must be at most 65536 bytes, got 65537$") as raised:
            handover.start("x" * 65537)
        return str(raised.value)

    async def nothing(_agent: HandoverSocket) -> None: ...

    await run_handover(tmp_path, job, nothing, takes_over=True)


async def test_an_oversized_position_aborts_the_migration_but_not_the_job(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
):
    payloads: list[str] = []

    def position(payload: str) -> str:
        payloads.append(payload)
        return "x" * 65537

    def job(handover: Handover) -> None:
        handover.start()
        while not payloads:
            handover.checkpoint(position)

    _, rejected = await run_handover(tmp_path, job, lambda agent: agent.pause(1, ""))
    assert rejected.code == "HANDOVER_INVALID_ANSWER"
    assert capfd.readouterr().err == "rmctl.handover: position: must be at most 65536 bytes, got 65537\n"


def test_the_module_can_be_vendored_with_only_the_standard_library(tmp_path: Path):
    shutil.copy(ROOT / "rmctl" / "handover.py", tmp_path)
    code = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); import handover; print(*sys.modules)"
    result = subprocess.run([sys.executable, "-I", "-S", "-c", code], capture_output=True, text=True, check=True)
    roots = {name.partition(".")[0] for name in result.stdout.split()}
    assert roots - set(sys.stdlib_module_names) == {"__main__", "handover"} - set(sys.stdlib_module_names)
    assert "typing" not in roots
