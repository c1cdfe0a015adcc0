"""The job of `salloc`, or of `srun` outside a job: it runs no script, and lasts as long as its client holds it."""

from __future__ import annotations

import signal
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from typing import NoReturn

from rmctl.cli.client import control
from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.kinds import BUNDLE
from rmctl.cli.client.one_offs import await_end, follow_jobs, job_of
from rmctl.cli.client.outages import Deadline
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.waiting import is_held_up, stalled_condition
from rmctl.cli.errors import FAILED, CliError
from rmctl.cli.output.terminal import print_info
from rmctl.cli.slurm.allocation import NAME_PREFIX
from rmctl.cli.slurm.channel import in_background
from rmctl.cli.slurm.connection import Connection, connect_through_server
from rmctl.cli.slurm.options import Option, Options
from rmctl.cli.slurm.sbatch import submit
from rmctl.cli.views.wire import Document, ready, status

SCRIPT = "#!/bin/sh\n"
"""A placeholder: the launcher holds the allocation instead of running it."""
TIME_LIMIT_EXIT_CODE = 124
"""As for `rmctl run`."""
END_SECONDS = 45.0
STOP_SIGNALS = (signal.SIGTERM, signal.SIGHUP)


def job_part(options: Options) -> Options:
    """Leave out the options that `srun` applies to its step. A job would refuse the layouts that only a step has."""
    step_only = ("error", "distribution", "gpu-bind") if options.command == "srun" else ()
    return Options({name: option for name, option in options.items() if name not in step_only})


class Allocation:
    """Constructing it submits the job. `command` is the name that messages start with."""

    def __init__(self, session: Session, options: Options, command: str, title: str) -> None:
        self._session = session
        self._options = options
        self._command = command
        # The steps bring their own environment and output files.
        own = {name: Option(name, text, text) for name, text in (("output", "/dev/null"), ("export", "NONE"))}
        job_options = Options(job_part(options) | own)
        job_options.command = options.command
        holder = "nobody" if "no-shell" in options else "client"
        self.id = submit(session, job_options, SCRIPT, [], options.value("job-name") or title, holder=holder)
        self._bundle = Target(BUNDLE, f"{NAME_PREFIX}{self.id}")

    def say(self, text: str) -> None:
        if "quiet" not in self._options:
            print_info(f"{self._command}: {text}")

    def connect(self) -> Connection:
        return connect_through_server(self._session, job_of(self._bundle), self.id)

    def await_start(self) -> None:
        """Raises CliError, and leaves no job behind, unless the job starts."""
        with self._cancelling_on_error():
            self._await_start()

    def hold(self, work: Callable[[Connection], int], on_end: Callable[[], None] = lambda: None) -> int:
        """Wait for the job, call `work`, and end the job with its exit code. Return the command's exit code.

        `on_end` is called, in another thread, if the job ends first.
        """
        with self._cancelling_on_error():
            self._await_start()
            try:
                holder = self.connect()
            except CliError:
                self._raise_if_failed(self._await_end())
                raise
            holder.channel.send({"hold": True})
            is_released = False

            def watch() -> None:
                for _ in holder.channel:
                    pass
                if not is_released:
                    on_end()

            watcher = in_background(watch)
            try:
                code = work(holder)
            except (CliError, OSError):
                is_released = True
                holder.channel.send({"exit": FAILED})
                watcher.join(END_SECONDS)
                self._await_end()
                raise
            is_released = True
            holder.channel.send({"exit": code})
            watcher.join(END_SECONDS)
        return self._explain_end(code)

    @contextmanager
    def _cancelling_on_error(self) -> Iterator[None]:
        def terminate(number: int, _frame: object) -> NoReturn:
            for each in STOP_SIGNALS:  # `timeout` and a closing terminal send two, and the job must be cancelled first
                signal.signal(each, signal.SIG_IGN)
            raise SystemExit(128 + number)

        for number in STOP_SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, terminate)
        try:
            yield
        except BaseException:
            with suppress(CliError):  # a job that nobody connects to ends by itself
                self._cancel()
            raise

    def _cancel(self) -> None:
        job = job_of(self._bundle)
        with suppress(TimeoutError), closing(self._follow(Deadline(END_SECONDS))) as states:
            next(states)  # it is created a moment after its bundle
        control.cancel(self._session, job)

    def _follow(self, deadline: Deadline) -> Generator[Document, None, None]:
        return follow_jobs(self._session, self._bundle, [job_of(self._bundle).name], deadline)

    def _await_start(self) -> None:
        seconds, is_queued = self._options.value("immediate"), False
        try:
            with closing(self._follow(Deadline(seconds))) as states:
                for job in states:
                    if status(job).get("phase") == "running":
                        break
                    self._raise_if_failed(job)
                    state = ready(job)
                    is_waiting = state.meaning.needs_capacity or state.meaning.holds_back or is_held_up(state)
                    if is_waiting and not state.meaning.is_collateral and not is_queued:
                        self.say(f"job {self.id} queued and waiting for resources")
                        is_queued = True
        except TimeoutError:
            job = fetch(self._session, job_of(self._bundle))
            if status(job).get("phase") not in ("starting", "running") and ready(job).reason != "Starting":
                raise CliError(f"job {self.id} has not started within {seconds}s: it {ready(job).message}") from None
            self._options = Options({name: each for name, each in self._options.items() if name != "immediate"})
            self._await_start()  # it has its nodes
        if is_queued:
            self.say(f"job {self.id} has been allocated resources")

    def _raise_if_failed(self, job: Document) -> None:
        if stalled_condition(job) or status(job).get("phase") in ("completed", "dropped"):
            raise CliError(f"job {self.id} {ready(job).message}", hint=self._session.command("why", self._bundle))

    def _await_end(self) -> Document:
        """Return the job of rank 0, or nothing if the server does not report its end in time."""
        with suppress(TimeoutError, CliError):
            return await_end(self._session, self._bundle, Deadline(END_SECONDS))[0]
        return {}

    def _explain_end(self, code: int) -> int:
        job = self._await_end()
        verdict, last = status(job).get("verdict"), status(job).get("lastExit") or {}
        is_own_exit = (last.get("cause"), last.get("code")) == ("exited", code)
        if not job or (is_own_exit and (verdict or {}).get("reason") in (None, "Dropped")):
            return code
        print_info(f"{self._command}: error: job {self.id} {ready(job).message}")
        if not verdict:  # a preempted job would start again
            control.cancel(self._session, job_of(self._bundle))
        return TIME_LIMIT_EXIT_CODE if last.get("cause") == "timeLimit" else code or FAILED
