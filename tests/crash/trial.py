"""A trial kills a forked server at a given line, starts another one on its files, and checks the invariants."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import signal
import struct
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from mmap import mmap
from pathlib import Path
from typing import Any

from tests.crash.invariants import settled, violations
from tests.crash.life import ServerRun
from tests.crash.lines import LineCounter
from tests.crash.stories import GONE, STORIES, Story
from tests.simulation.model.scheduler import Stuck

START = 1_700_000_000.0
PAUSE_SECONDS = 1.0
"""The time between a kill and the next start."""
BY_NAME = {story.name: story for story in STORIES}


@dataclass(frozen=True)
class TrialResult:
    """The result of a run: the number of `lines` executed, and the violated invariants in `problems`.

    `spans` lists the lines at which a file changed. Between those lines, all files are byte-for-byte identical.
    """

    lines: int
    problems: tuple[str, ...]
    distinct_lines: int = 0
    spans: tuple[int, ...] = ()


class Workspace:
    """A worker's directories: one with the initial state of each story, and one for trials."""

    def __init__(self, directory: Path, trial: str = "trial") -> None:
        self.directory = directory
        self._trial = directory / trial
        self._clock = mmap(-1, 8)

    def prepare(self, names: Sequence[str], *, split: bool) -> dict[str, TrialResult]:
        """Run the stories and their predecessors once, save their final states, and then count their lines.

        They run in this process, so that forked trials inherit all caches and execute the same lines. Without `split`,
        files are not compared, which is much faster, and a span may contain several states.
        """
        for story in STORIES:
            if story.name not in _with_predecessors(names):
                continue
            directory = self._reset(story)
            life = ServerRun(
                directory,
                LineCounter(),
                seed=2 * STORIES.index(story),
                start=self._get_clock(),
                has_cloud=story.has_cloud,
            )
            life.run(story.run, settled)
            life.drop()
            (directory / "acknowledged").unlink(missing_ok=True)
            (directory / "clock").write_text(str(life.scheduler.now))
            shutil.copytree(directory, self.directory / story.name)
        return {name: self._measure(BY_NAME[name], split=split) for name in names}

    def trials(self, points: Sequence[tuple[str, int]], jobs: int) -> Iterator[tuple[tuple[str, int], TrialResult]]:
        """Run trials in `jobs` processes, and yield their results."""
        workers = []
        for number in range(jobs):
            read_fd, write_fd = os.pipe()
            child = os.fork()
            if child == 0:
                os.close(read_fd)
                self._run_trials(points[number::jobs], number, write_fd)
            os.close(write_fd)
            workers.append((child, os.fdopen(read_fd)))
        for child, lines in workers:
            with lines:
                for line in lines:
                    name, at, problems = json.loads(line)
                    yield (name, at), TrialResult(at, tuple(problems))
            os.waitpid(child, 0)

    def _run_trials(self, points: Sequence[tuple[str, int]], number: int, write_fd: int) -> None:
        workspace = Workspace(self.directory, f"trial-{number}")
        with os.fdopen(write_fd, "w") as result:
            for name, at in points:
                outcome = workspace.trial(BY_NAME[name], at)
                result.write(json.dumps([name, at, outcome.problems]) + "\n")
                result.flush()
        os._exit(0)

    def trial(self, story: Story, kill_at: int) -> TrialResult:
        """Kill a server at a line, restart it, and check the invariants."""
        directory = self._reset(story)
        lines = LineCounter(kill_at)
        status = self._forked(lambda: self._run(story, directory, lines), directory / "first")
        killed = os.WIFSIGNALED(status) and os.WTERMSIG(status) == signal.SIGKILL
        if not killed:
            return TrialResult(kill_at, (f"NOT_KILLED {_result(directory / 'first')}",))
        status = self._forked(lambda: self._restart(story, directory), directory / "second")
        result = _result(directory / "second")
        return TrialResult(kill_at, tuple(result if isinstance(result, list) else [f"DIED {status} {result}"]))

    def _measure(self, story: Story, *, split: bool) -> TrialResult:
        directory = self._reset(story)
        lines = LineCounter()

        def measure() -> Any:
            lines.count_writes()
            problems = self._run(story, directory, lines)
            return {
                "lines": lines.count,
                "places": len(lines.distinct_lines),
                "spans": lines.spans,
                "problems": problems,
            }

        status = self._forked(measure, directory / "first")
        result = _result(directory / "first")
        if not isinstance(result, dict):
            raise RuntimeError(f"{story.name} did not finish, status {status}: {result}")
        spans = self._split_spans(story, [*result["spans"], result["lines"] + 1]) if split else result["spans"]
        return TrialResult(result["lines"], tuple(result["problems"]), result["places"], tuple(spans))

    def _split_spans(self, story: Story, bounds: Sequence[int]) -> list[int]:
        """Split spans where a directory was created or a file was truncated, since neither counts as a write.

        Files are compared at both ends of every span, and at every line of a span whose ends differ.
        """
        spans = [range(first, end) for first, end in pairwise(bounds)]
        seen = self._files_at(story, {line for span in spans for line in (span[0], span[-1])})
        changed = [span for span in spans if seen[span[0]] != seen[span[-1]]]
        seen |= self._files_at(story, {line for span in changed for line in span})
        more = [line for span in changed for before, line in pairwise(span) if seen[before] != seen[line]]
        return sorted([*bounds[:-1], *more])

    def _files_at(self, story: Story, at: Collection[int]) -> dict[int, str]:
        """Return a digest of the files that a kill would leave at each of these lines."""
        directory = self._reset(story)
        lines = LineCounter()
        digests: dict[int, str] = {}

        def collect() -> Any:
            lines.call_at(at, lambda line: digests.update({line: digest_of(directory)}))
            self._run(story, directory, lines)
            return list(digests.items())

        status = self._forked(collect, self.directory / "digests")
        result = _result(self.directory / "digests")
        if not isinstance(result, list):
            raise RuntimeError(f"{story.name} did not finish, status {status}: {result}")
        return dict(result)

    def _reset(self, story: Story) -> Path:
        directory = self._trial
        shutil.rmtree(directory, ignore_errors=True)
        if story.after is None:
            directory.mkdir(parents=True)
            self._set_clock(START)
        else:
            shutil.copytree(self.directory / story.after, directory)
            self._set_clock(float((directory / "clock").read_text()))
        return directory

    def _run(self, story: Story, directory: Path, lines: LineCounter) -> list[str]:
        life = ServerRun(
            directory, lines, seed=2 * STORIES.index(story), start=self._get_clock(), has_cloud=story.has_cloud
        )
        life.on_tick = self._set_clock
        life.run(story.run, settled)
        return self._problems(life, story)

    def _restart(self, story: Story, directory: Path) -> list[str]:
        start, seed = self._get_clock() + PAUSE_SECONDS, 2 * STORIES.index(story) + 1
        life = ServerRun(directory, LineCounter(), seed=seed, start=start, has_cloud=story.has_cloud)
        stuck = []
        try:
            life.run(lambda _life: None, settled)
        except Stuck as error:
            stuck = [f"NO_CONVERGENCE within {error}"]
        return stuck + self._problems(life, story)

    def _problems(self, life: ServerRun, story: Story) -> list[str]:
        before = GONE if story.after in (None, "start") else BY_NAME[story.after].applied[-1]
        return list(violations(life, story.applied, before))

    def _set_clock(self, now: float) -> None:
        struct.pack_into("d", self._clock, 0, now)

    def _get_clock(self) -> float:
        (now,) = struct.unpack_from("d", self._clock, 0)
        return float(now)

    def _forked(self, work: Callable[[], Any], result_path: Path) -> int:
        """Run `work` in a forked child, write its result to a file, and return the exit status."""
        child = os.fork()
        if child == 0:
            try:
                result = work()
            except BaseException:
                result = traceback.format_exc()
            result_path.write_text(json.dumps(result), encoding="utf-8")
            os._exit(0)
        return os.waitpid(child, 0)[1]


def digest_of(directory: Path) -> str:
    """Hash all files except the shared-memory index, which SQLite rebuilds when it opens the database."""
    digest = hashlib.sha256()
    for path in sorted(directory.rglob("*")):
        if not path.name.endswith("-shm"):
            digest.update(path.name.encode() + (path.read_bytes() if path.is_file() else b"/"))
    return digest.hexdigest()


def _with_predecessors(names: Sequence[str]) -> set[str]:
    selected = set(names)
    for story in reversed(STORIES):
        if story.name in selected and story.after is not None:
            selected.add(story.after)
    return selected


def _result(path: Path) -> Any:
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else "nothing"
