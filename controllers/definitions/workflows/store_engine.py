"""The workflow engine, which records each step in a row before and after it runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from rmctl.controllers.definitions.files.loading import source
from rmctl.controllers.definitions.ipc.channel import ConnectionClosed, MalformedMessage
from rmctl.controllers.definitions.ipc.runner_process import RunnerProcess
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.controllers.definitions.workflows.jobs import JobSubmitter
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.workflow_run import RunRecord, StepRecord
from rmctl.store import job_steps, workflow_steps
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

LogOutput = Callable[[RunRecord, str], None]


class RunProcessDied(Exception):
    """A run's process died. Its recorded steps are preserved."""


class StoreEngine:
    """Executes runs in the pool's runner processes."""

    def __init__(
        self, store: Store, environment: Environment, pool: RunnerPool, jobs: JobSubmitter, log: LogOutput
    ) -> None:
        self._log = log
        self._jobs = jobs
        self._writer = RetryingWriter(store, environment)
        self._clock = environment.monotonic
        self._pool = pool
        self._running: dict[str, RunnerProcess] = {}

    def execute(self, run: RunRecord, path: Path) -> Document:
        """Execute a run until it finishes or has to wait. Return `result`, `failed`, `waits` or `interrupted`.

        Raises RunProcessDied, Superseded or InvalidDefinition.
        """
        runner = self._pool.acquire(path, source(path).digest)
        assert isinstance(runner, RunnerProcess)
        self._running[run.run_id] = runner
        handle = partial(serve_request, self._writer, self._jobs, run)
        try:
            outcome = run_workflow(runner, run.input, handle, self._clock, partial(self._log, run))
        except MalformedMessage as error:
            self._pool.retire(runner, now=True)
            return {"failed": f"the workflow sent {error}"}
        except BaseException as error:
            self._pool.retire(runner, now=True)
            if isinstance(error, ConnectionClosed):
                if runner.out_of_memory:
                    return {"failed": runner.exit_description()}
                raise RunProcessDied(runner.exit_description()) from error
            raise
        finally:
            self._running.pop(run.run_id, None)
        self._pool.release(runner, outcome)
        return outcome

    def interrupt(self, run_id: str) -> None:
        runner = self._running.get(run_id)
        if runner is not None:
            runner.interrupt()

    def stop(self) -> None:
        self._writer.stop()
        for run_id in tuple(self._running):
            self.interrupt(run_id)


def serve_request(writer: RetryingWriter, jobs: JobSubmitter, run: RunRecord, message: Document) -> Document:
    """Like `handle_step_request`, with job steps, which need several transactions."""
    match message:
        case {"step": "job", "name": str(), "entry": dict(), "pool": str(), "send": _, "fetch": _}:
            return _next_action(jobs.ensure(writer, run, message))
    return writer.write(partial(handle_step_request, run=run, message=message))


def handle_step_request(tx: Tx, *, run: RunRecord, message: Document) -> Document:
    """Handle a runner's step request. Raises Superseded, or MalformedMessage if the request is invalid."""
    match message:
        case {"step": "history"}:
            job_steps.deliver(tx, run)
            return workflow_steps.history(tx, run)
        case {"step": "warn", "name": str() as name, "lost": str() as lost}:
            workflow_steps.warn(tx, run, name, lost)
        case {"step": "begin", "name": str() as name, "manual": bool() as manual}:
            return _next_action(workflow_steps.begin(tx, run, name, manual=manual, nested=bool(message.get("nested"))))
        case {"step": "checkpoint", "name": str() as name}:
            return _next_action(workflow_steps.find_answer(tx, run, name))
        case {"step": "end", "name": str() as name, "error": str() as error}:
            workflow_steps.end(tx, run, name, result=message.get("result"), error=error)
        case {"step": "end", "name": str() as name}:
            workflow_steps.end(tx, run, name, result=message.get("result"))
        case _:
            raise MalformedMessage("an invalid request")
    return {"next": "ok"}


def record_wait(tx: Tx, *, run: RunRecord, outcome: Document) -> None:
    """Make a run wait, given its execution's `waits` outcome. Raises Superseded."""
    step = workflow_steps.find(tx, run.run_id, outcome["waits"])
    if step is not None and step.waits_for_job:
        job_steps.suspend(tx, run, step.name)
    else:
        workflow_steps.checkpoint(tx, run, outcome["waits"], outcome.get("why"), nested="nested" in outcome)


def _next_action(step: StepRecord | workflow_steps.Next) -> Document:
    if not isinstance(step, StepRecord):
        return {"next": step}
    if step.state == "started" or step.waits_for_job:
        return {"next": "waits"}
    return {"next": step.state, "result": step.result, "error": step.error, "job": step.job is not None}


def run_workflow(
    runner: RunnerProcess,
    run_input: Document,
    handle: Callable[[Document], Document],
    clock: Callable[[], float],
    log: Callable[[str], None],
) -> Document:
    """Run a workflow, serving its requests until it sends `result`, `failed` or `waits`.

    If the outcome includes `spent`, the runner cannot be reused. `log` gets the output at each step.
    Raises ConnectionClosed.
    """
    deadline = clock() + runner.deadline
    runner.channel.send({"do": "workflow", "input": run_input, "history": handle({"step": "history"})})
    while True:
        try:
            frame = runner.channel.receive(max(deadline - clock(), 0.0))
        except ConnectionClosed:
            log(runner.tail)  # the caller still needs its last line
            raise
        log(runner.take_output())
        if frame is None:
            return {"failed": f"timed out after {runner.deadline:g} s", "spent": True}
        if "cancelled" in frame:
            raise ConnectionClosed("interrupted")
        if not isinstance(frame.get("ask"), dict):
            return frame
        runner.channel.send(handle(frame["ask"]))
