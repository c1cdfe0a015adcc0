"""Passes a new time limit, or a signal for a task, to a running shim."""

from __future__ import annotations

import signal

import anyio
from anyio import to_thread

from rmctl.agent.errors import NOT_RUNNING
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.supervisor import RETRY_SECONDS
from rmctl.agent.shim.files import replace_json
from rmctl.agent.shim.monitor import LIMIT_FILE, SIGNAL_FILE
from rmctl.agent.start_request import Applied, CommandDeferred, CommandRejected, Outcome
from rmctl.resources.canonical_json import Document

ACCEPT_SECONDS = 1.0
POLL_SECONDS = 0.01
NOT_ACCEPTED = "its shim has not accepted it; a job that an older agent started keeps its limit"


async def set_time_limit(instance: JobInstance | None, seconds: float) -> Outcome:
    """Applied means that the shim has the limit, which it keeps through an agent restart."""
    if instance is None or instance.facts.state not in ("running", "ready"):
        return CommandRejected(NOT_RUNNING, "this instance is not running on this node")
    return await _deliver(instance, LIMIT_FILE, {"seconds": seconds}) or CommandDeferred(NOT_ACCEPTED, RETRY_SECONDS)


async def signal_task(slot: JobInstance, number: int, task: int | None) -> Outcome:
    """Signal a slot's running task, unless it is another one than `task`."""
    outcome = await _deliver(slot, SIGNAL_FILE, {"signal": number, "task": task})
    if outcome is None:  # a later task must not receive it
        await anyio.Path(slot.directory.path / SIGNAL_FILE).unlink(missing_ok=True)
    return outcome or CommandRejected(NOT_RUNNING, "the slot is not running a task")


async def _deliver(instance: JobInstance, name: str, message: Document) -> Outcome | None:
    """Return None if the shim does not take the message in time. A shim that predates these messages ignores SIGURG."""
    path = instance.directory.path / name
    try:
        await to_thread.run_sync(lambda: replace_json(path, message, sync="none"))
    except OSError as error:
        return CommandDeferred(f"the agent cannot write to its disk: {error.strerror or error}", RETRY_SECONDS)
    instance.signal_shim(signal.SIGURG)
    with anyio.move_on_after(ACCEPT_SECONDS):
        while path.exists():  # noqa: ASYNC110 - the shim has no channel to the agent
            await anyio.sleep(POLL_SECONDS)
        return Applied()
    return None
