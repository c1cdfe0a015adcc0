"""The server task that records the outcomes of workflow steps that run as jobs.

It lives in the API because it reads a job's output through the same stream as `rmctl cp`.
"""

from __future__ import annotations

import asyncio
import io
import tarfile
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import structlog

from rmctl.api.http.operations.streams import download
from rmctl.api.http.problems import Problem
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads, changed_within
from rmctl.controllers.definitions.sdk.jobs import MAX_OUTPUT_BYTES
from rmctl.controllers.definitions.workflows.jobs import JobFailed, JobSucceeded, JobVerdict, find_verdict, finish
from rmctl.controllers.runtime.task_failures import TaskFailures
from rmctl.controllers.runtime.task_watch import keep_running
from rmctl.resources.archives import MAX_HEADER_BYTES
from rmctl.resources.kinds.job import Job
from rmctl.resources.labels import RUN_LABEL
from rmctl.resources.records.blobs import whole_mib
from rmctl.resources.streams import StreamError
from rmctl.store import job_steps, workflow_runs
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.job_steps import JobStep
from rmctl.store.notifications import EventRecorded, ResourceDeleted, ResourceWritten

log = structlog.get_logger("rmctl.workflow")
POLL_SECONDS = 60.0
"""A fallback, in case another server has died between a commit and its own next round."""
DEBOUNCE_SECONDS = 0.1
RETRY_SECONDS = 2.0
MAX_DOWNLOADS = 8
UNREACHABLE_CODES = (502, 503)


class JobStepWatcher:
    """Runs on every server. If several record a step's outcome, the first one counts."""

    def __init__(self, services: Services, threads: Threads, failures: TaskFailures) -> None:
        self._failures = failures
        self._services = services
        self._threads = threads
        self._changed = asyncio.Event()
        self._downloads = asyncio.Semaphore(MAX_DOWNLOADS)
        self._finishing: dict[JobStep, asyncio.Task[None]] = {}

    def start(self) -> asyncio.Task[None]:
        self._services.store.subscribe(partial(self._on_commit, asyncio.get_running_loop()))
        task = keep_running(self._failures, "job-steps", self._run_round)
        task.add_done_callback(self._cancel_steps)
        return task

    async def _run_round(self) -> None:
        """Each step is finished in its own task, so that a slow node delays no other."""
        self._changed.clear()
        for step, verdict in await self._threads.read(_list_verdicts):
            if step not in self._finishing:
                self._finishing[step] = asyncio.create_task(self._finish(step, verdict))
        await asyncio.sleep(DEBOUNCE_SECONDS)
        await changed_within(self._changed, POLL_SECONDS)

    def _cancel_steps(self, _watcher: asyncio.Task[None]) -> None:
        for task in self._finishing.values():
            task.cancel()

    def _on_commit(self, loop: asyncio.AbstractEventLoop, notifications: Sequence[object]) -> None:
        if _concerns_steps(notifications):
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._changed.set)

    async def _finish(self, step: JobStep, verdict: JobVerdict) -> None:
        task = f"job-step-{step.run_id}"
        try:
            outcome = await self._fetch(step, verdict.job) if isinstance(verdict, JobSucceeded) else verdict
            if outcome is None:
                await asyncio.sleep(RETRY_SECONDS)
            else:
                await self._threads.write(partial(finish, step=step, outcome=outcome))
                self._failures.clear(task)
        except Exception as error:  # noqa: BLE001  one step must not block the others
            log.warning("cannot finish a job step; retrying", run=step.run_id, step=step.name, error=str(error))
            self._failures.add(task, error)
            await asyncio.sleep(RETRY_SECONDS)
        del self._finishing[step]
        self._changed.set()

    async def _fetch(self, step: JobStep, job: Job) -> bytes | JobFailed | None:
        """Return None while the node is unreachable, because that does not show that the file is missing."""
        path = step.job.fetch
        if path is None:
            return b""
        problem = f'cannot fetch "{path}" from {job.ref}'
        try:
            async with self._downloads:
                archive = await download(self._services, self._threads, job, path, MAX_OUTPUT_BYTES + MAX_HEADER_BYTES)
            return _unpack(archive)
        except (Problem, StreamError) as error:
            if error.code not in UNREACHABLE_CODES:
                return JobFailed(f"{problem}: {error.message}")
            why = f"{problem} until its node is reachable: {error.message}"
            await self._threads.write(partial(workflow_runs.record_obstacle, run_id=step.run_id, why=why))
            return None
        except tarfile.TarError as error:
            return JobFailed(f"{problem}: {error}")


def _concerns_steps(notifications: Sequence[object]) -> bool:
    for notification in notifications:
        match notification:
            case ResourceWritten() | ResourceDeleted() if RUN_LABEL in notification.resource.labels:
                return True
            case EventRecorded() if notification.type == "WorkflowStateChanged":
                return True
    return False


def _list_verdicts(tx: Tx) -> list[tuple[JobStep, JobVerdict]]:
    verdicts = []
    for step in job_steps.list_running(tx):
        with suppress(Corrupt):  # a damaged bundle is reported elsewhere, and must not block other steps
            if (verdict := find_verdict(tx, step)) is not None:
                verdicts.append((step, verdict))
    return verdicts


def _unpack(archive: bytes) -> bytes:
    """Return the content of the archive's first entry. Raises TarError."""
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as opened:
        member = opened.next()
        if member is None or not member.isreg() or (content := opened.extractfile(member)) is None:
            raise tarfile.ReadError("it is not a regular file")
        if member.size > MAX_OUTPUT_BYTES:
            raise tarfile.ReadError(f"it has {member.size} bytes, and the limit is {whole_mib(MAX_OUTPUT_BYTES)}")
        return content.read()
