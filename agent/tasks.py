"""Background tasks of the agent, whose failure is either recovered from or ends the agent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import structlog
from anyio import CapacityLimiter, to_thread

from rmctl.agent.errors import AgentError, root_cause

T = TypeVar("T")
Recover = Callable[[str], Awaitable[None]]
"""Makes the agent's state consistent again after a failure, given its description."""

log = structlog.get_logger()


class TaskFailed(AgentError):
    """Ends the agent. That is safe at any moment: its jobs keep running, and the next agent adopts them."""

    def __init__(self, task: str, problem: str) -> None:
        super().__init__(f"{task}: {problem}; jobs keep running: start the agent again, and report this bug")


async def supervised(
    work: Callable[..., Awaitable[object]], *arguments: object, recover: Recover | None = None
) -> None:
    """Run a task. If it raises, call `recover`. Raises TaskFailed if there is none, or if that fails too."""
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
    """Run a call that waits for a job, and abandon it if cancelled.

    It stays out of the shared thread pool, where slow jobs would delay the journal and time out each other's probes.
    """
    return await to_thread.run_sync(wait, *arguments, abandon_on_cancel=True, limiter=CapacityLimiter(1))
