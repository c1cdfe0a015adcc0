"""Runs a slot: a shim that receives batches of an array's tasks, and runs the tasks one at a time.

Each task is monitored like a job, so stops, fencing, time limits and leftover processes work in the same way. In
job.json, the shim itself stands for the job. Like every module that the shim imports, this one uses only the standard
library.
"""

from __future__ import annotations

import errno
import json
import os
import select
import time
from contextlib import suppress
from typing import Any

from rmctl.agent.shim import cgroups
from rmctl.agent.shim.accounts import Account, acting_as
from rmctl.agent.shim.child import (
    FAILED_TO_RUN,
    SIGNALS_TO_RESET,
    Child,
    exit_record,
    peak_memory_bytes,
    write_cause,
    write_job,
)
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, read_bytes
from rmctl.agent.shim.monitor import JobMonitor, StopConditions, poll
from rmctl.agent.shim.native import signal
from rmctl.agent.shim.output import Writer
from rmctl.agent.shim.processes import SELF_CONTAINED, boottime, find_job_processes, marker, signal_each
from rmctl.agent.shim.task_record import BATCH_FILE, TaskExit, TaskRecorder, TaskStart

TASK_DIRECTORY = "/rmctl-task"
"""The mount point of a task's own directory inside its container."""
MAX_REASON_LENGTH = 300
IDLE_CHECK_SECONDS = 1.0


class SlotRunner:
    """`request["slot"]` is the time after which the tasks of a batch that have not started are returned."""

    def __init__(self, directory: str, request: dict[str, Any], wakeup_fd: int) -> None:
        self._directory = directory
        self._request = request
        self._wakeup_fd = wakeup_fd
        self._stops = StopConditions(directory, request)
        self._log = Writer(directory, request["output"], shared=True)
        self._record = TaskRecorder(directory)
        self._waiting: list[dict[str, Any]] = []
        """The tasks of the current batch that have not started, last first."""
        self._started = 0.0
        self._account = Account(*request["account"]) if request.get("account") else None

    def start(self) -> None:
        """Set up the process state that tasks inherit, and record that the slot may have run some."""
        signal.signal(signal.SIGUSR1, lambda *_: None)
        if self._account is None:  # otherwise each task does this, once it has dropped root
            os.fchdir(self._request["cwd"])
        os.umask(self._request["umask"])
        if self._request["cpus"]:
            os.sched_setaffinity(0, self._request["cpus"])
        self._started = write_job(self._directory, os.getpid())
        if self._request.get("notice"):
            self._log.write_notice(self._request["notice"])

    def run(self) -> dict[str, Any]:
        """Run batches until the last one has ended or the slot is stopped, and return the slot's exit record."""
        while not self._is_stopping():
            batch = self._take_batch()
            if batch is None:
                self._wait()
                continue
            self._run_batch(batch)
            if batch["last"]:
                break
            self._record.notify_agent()
        return self._finish()

    def _is_stopping(self) -> bool:
        """Also return True if the directory is missing, since neither a batch nor a stop request could arrive."""
        with suppress(BlockingIOError):
            while received := os.read(self._wakeup_fd, 4096):
                if signal.SIGTERM in received:
                    self._stops.read_request(terminated=True)
                if signal.SIGURG in received:
                    self._stops.read_limit()
        self._stops.check_fence(boottime())
        return self._stops.first is not None or not os.path.isdir(self._directory)

    def _take_batch(self) -> dict[str, Any] | None:
        """Return the next batch, if there is one. The file is renamed first, because the agent may replace it."""
        path = os.path.join(self._directory, BATCH_FILE)
        try:
            os.rename(path, f"{path}.taken")
        except FileNotFoundError:
            return None
        batch: dict[str, Any] = json.loads(read_bytes(f"{path}.taken").decode())
        os.unlink(f"{path}.taken")
        return batch if batch["number"] > self._record.batch else None

    def _wait(self) -> None:
        poller = select.poll()
        poller.register(self._wakeup_fd, select.POLLIN)
        poll(poller, self._stops.fence_at, boottime() + IDLE_CHECK_SECONDS)

    def _run_batch(self, batch: dict[str, Any]) -> None:
        self._record.accept(batch)
        self._waiting = batch["tasks"][::-1]
        return_at = boottime() + self._request["slot"]
        directories = batch.get("task_directories") or os.path.abspath(".tasks")  # an older agent does not pass it
        while self._waiting and not self._is_stopping():
            task = self._waiting.pop()
            self._record.start(TaskStart(time.time(), self._log.offset))
            self._record.exit(self._run_task(task, f"{directories}/{task['index']}", return_at))
            if boottime() >= return_at:
                break
        if self._waiting:
            self._record.return_remaining()

    def _return_waiting(self) -> None:
        if self._waiting:
            self._waiting.clear()
            self._record.return_remaining()
            self._record.notify_agent()

    def _run_task(self, task: dict[str, Any], directory: str, return_at: float) -> TaskExit:
        if "problem" in task:
            return self._not_run(task["problem"])
        try:
            with acting_as(self._account):
                _create_task_directory(directory, 0o777 if self._request["input"] else 0o755)
        except OSError as error:
            return self._not_run(f"cannot create its directory: {error.strerror}")
        if task.get("notice"):
            self._log.write_notice(task["notice"])
        process = TaskProcess(self._directory, _task_request(self._request, task, directory))
        try:
            if (failure := process.start()) is not None:
                return self._not_run(f"{process.program}: {failure[1]}")
            monitor = JobMonitor(
                {**self._request, "task": task["index"]}, process, self._log, self._stops, self._wakeup_fd
            )
            if not monitor.run(until=return_at):
                self._return_waiting()
                monitor.run()
        finally:
            process.close()
        process.finish(self._log)
        with suppress(OSError), acting_as(self._account):  # a million tasks must not leave a million empty directories
            os.rmdir(directory)
        if not self._request["input"] and (peak := peak_memory_bytes(process.max_rss_kib)):  # not a container's runner
            self._record.note_peak(task, peak)
        status = process.exit_record()
        cause, reason = process.cause or "exited", process.reason[:MAX_REASON_LENGTH]
        return TaskExit(
            status["code"], status["signal"], cause, reason, round(status["ran_seconds"], 6), self._log.offset
        )

    def _not_run(self, problem: str) -> TaskExit:
        self._log.write_notice(f"the task could not start: {problem}")
        return TaskExit(FAILED_TO_RUN, None, "exited", problem[-MAX_REASON_LENGTH:], 0.0, self._log.offset)

    def _finish(self) -> dict[str, Any]:
        stop = self._stops.first
        if stop is not None:
            write_cause(self._directory, stop.cause, stop.reason)
        with suppress(OSError):
            self._record.close()
        if not os.path.exists(os.path.join(self._directory, SELF_CONTAINED)):  # an `exec` command may be running
            signal_each(find_job_processes(marker(self._request["instance"]), root=os.getpid()), signal.SIGKILL)
        return exit_record(0, time.time(), boottime() - self._started, "" if stop is None else stop.reason)


def _create_task_directory(path: str, mode: int) -> None:
    """The parent is private, so a mode that admits a container's user admits no other user of the node."""
    with suppress(FileExistsError):
        os.mkdir(os.path.dirname(path), PRIVATE_DIRECTORY)
    with suppress(FileExistsError):
        os.mkdir(path)
        os.chmod(path, mode)


def _task_request(request: dict[str, Any], task: dict[str, Any], directory: str) -> dict[str, Any]:
    """Return the slot's request with the task's command and variables, which go to its container if it has one."""
    if not request["input"]:
        return {**request, "command": task["command"], "env": _task_environment(request["env"], task, directory)}
    runner = json.loads(request["input"])
    container = runner["container"]
    env = _task_environment(dict(entry.split("=", 1) for entry in container["Env"]), task, TASK_DIRECTORY)
    container["HostConfig"]["Binds"].append(f"{directory}:{TASK_DIRECTORY}:z")
    container["Env"] = [f"{name}={value}" for name, value in env.items()]
    if task["command"]:
        container["Cmd"] = task["command"]
    for path in (runner["started"], runner["reason"]):  # written by the previous task's runner
        with suppress(FileNotFoundError):
            os.unlink(path)
    return {**request, "input": json.dumps(runner)}


def _task_environment(env: dict[str, str], task: dict[str, Any], directory: str) -> dict[str, str]:
    """Secrets and rmctl's variables override the job's own, as in any other instance."""
    return {**task["env"], **env, **task["provided"], "RM_TASK_DIR": directory}


class TaskProcess(Child):
    """A task's main process. Its start and its exit cause go to the slot's record instead of files of their own."""

    @property
    def program(self) -> str:
        return str(self._request["command"][0])

    @property
    def _is_spawned(self) -> bool:
        """True if `posix_spawn` suffices, which is much cheaper than a fork.

        It cannot enter a cgroup, change the user, or make the process die with the shim, on which fencing and container
        removal depend.
        """
        return not any(map(self._request.get, ("group", "account", "fence", "input")))

    def start(self) -> tuple[int, str] | None:
        request = self._request
        if request["group"]:
            if not os.path.isdir(request["group"]):  # systemd removes empty cgroups when the agent's unit stops
                cgroups.create(os.path.dirname(request["group"]), request["instance"], *request["limits"])
            self._earlier_oom_kills = cgroups.count_oom_kills(request["group"])
        if not self._is_spawned:
            return super().start()
        os.putenv("PATH", request["env"].get("PATH", os.defpath))  # `posix_spawnp` searches the caller's PATH
        descriptors = (
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_DUP2, self._output_end, 1),
            (os.POSIX_SPAWN_DUP2, self._output_end, 2),
        )
        self.started = boottime()
        try:
            self.pid = os.posix_spawnp(
                self.program,
                request["command"],
                request["env"],
                file_actions=descriptors,
                setpgroup=0,  # but in the shim's session, which identifies the task if the shim is killed
                setsigmask=(),
                setsigdef=SIGNALS_TO_RESET,
            )
        except OSError as error:
            return error.errno or 0, error.strerror or ""
        except ValueError as error:
            return errno.EINVAL, str(error)
        return None

    def close(self) -> None:
        """Close the output pipe. The shim holds a spawned task's write end, so that the exit wakes it only once."""
        os.close(self.output)
        if self._is_spawned:
            os.close(self._output_end)

    def _record_start(self) -> None:
        self.started = boottime()

    def record_cause(self, cause: str, reason: str) -> None:
        self.cause, self.reason = cause, reason

    def _is_self_contained(self) -> bool:
        """An `exec` command belongs to the slot, so it outlives the task."""
        return not self._request["clear"]
