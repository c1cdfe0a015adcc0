"""Supervises the agent's background tasks: a failure is either recovered from or terminates the agent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import structlog
from anyio import CapacityLimiter, to_thread

from rmctl.agent.errors import AgentError, root_cause

T = TypeVar("T")
Recover = Callable[[str], Awaitable[None]]
"""Restores the agent to a consistent state after a failure. It receives a description of the error."""

log = structlog.get_logger()


class TaskFailed(AgentError):
    """Terminates the agent. This is always safe, because jobs keep running and the next agent adopts them."""

    def __init__(self, task: str, problem: str) -> None:
        super().__init__(f"{task}: {problem}; jobs keep running: restart the agent and report this bug")


async def supervised(
    work: Callable[..., Awaitable[object]], *arguments: object, recover: Recover | None = None
) -> None:
    """Run a task, and call `recover` if it raises. Raises TaskFailed if `recover` is None or also fails."""
    try:
        await work(*arguments)
    except TaskFailed:
        raise
    except Exception as error:
        task, cause = getattr(work, "__qualname__", repr(work)), root_cause(error)
        problem = f"internal error in the agent: {type(cause).__name__}: {cause}"
        log.exception("an internal task failed", part=task)
        if recover is None:
            raise TaskFailed(task, problem) from error
        await supervised(recover, problem)


async def wait_in_thread(wait: Callable[..., T], *arguments: object) -> T:
    """Run a blocking call that waits for a job. It runs in its own thread, which is abandoned on cancellation.

    This bypasses the shared thread pool, where slow jobs would delay the journal and cause other probes to time out.
    """
    return await to_thread.run_sync(wait, *arguments, abandon_on_cancel=True, limiter=CapacityLimiter(1))
