"""Records the source tree in the current directory: `python -m tests.trace.recorder OUTPUT [CASE]...`.

The output is a ZIP archive with one file per test or seed, and one line per decision, response or command. It has a
comment only if a case failed. This package is copied into the tree of each commit, so it finds test files and
controllers by name.
"""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import wraps
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any
from zipfile import ZIP_DEFLATED, ZipFile

import pytest

from tests.simulation.profiles import PROFILES
from tests.trace.encoding import encode
from tests.trace.outputs import Outputs

CONTROLLER_TESTS = Path("tests/unit/controllers")
OUTPUT_TESTS = Path(__file__).with_name("output_tests.txt")
FIRST_SEED = 200_000_000
"""Up to 0.5.0, a low seed drew only the older traits."""
EVERYTHING_SEEDS = 8
UNTRACED_MARKERS = ("needs", "night", "skip", "untraced")
SEEDS = Path(__file__).with_name("seeds.py")
PLUGINS = ("-p", "no:cacheprovider", "-p", "pytest_timeout", "-p", "anyio.pytest_plugin")
OPTIONS = ("-q", "--tb=short", "--assert=plain", "--show-capture=no", *PLUGINS)


class Recorder:
    """A pytest plugin that writes each test's results to the archive."""

    def __init__(self, archive: ZipFile, seeds: Sequence[str]) -> None:
        self._archive = archive
        self._seeds = seeds
        self._results: list[tuple[str, float | None, Any]] = []
        self._outputs = Outputs(lambda subject, result: self._results.append((subject, None, result)))
        self._outputs.install()
        self.recorded_cases: set[str] = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Iterator[None]:
        with self._outputs_of(collector.path):  # some modules read the clock when they are imported
            return (yield)

    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> None:
        if "traced_seed" in metafunc.fixturenames:
            metafunc.parametrize("traced_seed", self._seeds)

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if _is_traced(item)]

    def pytest_collection_finish(self) -> None:
        classes = {type(controller) for module in _modules_with("CONTROLLERS") for controller in module.CONTROLLERS}
        for cls in classes:
            cls.decide = self._wrap_decide(cls.decide)
        for module in _modules_with("decide_paused"):
            module.decide_paused = self._wrap_decide_paused(module.decide_paused)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        name = item.callspec.id if item.path == SEEDS else f"{item.path.name}::{item.nodeid.partition('::')[2]}"
        case = name.partition("::")[0]
        with _seeded_randomness(name), self._outputs_of(item.path):
            result = yield
        # Encoding waits until now, because the reconcile loop would catch its errors, and some tests count calls.
        lines = [encode(*recorded) for recorded in self._results]
        self._results.clear()
        self._archive.writestr(name, "\n".join(lines))
        if lines:
            self.recorded_cases.add(case)
        return result

    def _outputs_of(self, path: Path) -> AbstractContextManager[None]:
        """The controller tests and the simulation have their own clocks, and send requests only to mocks."""
        if path == SEEDS or path.is_relative_to(CONTROLLER_TESTS.resolve()):
            return nullcontext()
        return self._outputs.enabled()

    def _add_decision(self, resource: Any, now: float, decision: Any) -> None:
        self._results.append(("/".join(filter(None, resource.ref)), now, decision))

    def _wrap_decide(self, decide: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(decide)
        def record(controller: Any, resource: Any, view: Any, facts: Any) -> Any:
            decision = decide(controller, resource, view, facts)
            self._add_decision(resource, facts.now, decision)
            return decision

        return record

    def _wrap_decide_paused(self, decide_paused: Callable[..., Any]) -> Callable[..., Any]:
        def record(tx: Any, resource: Any) -> Any:
            decision = decide_paused(tx, resource)
            if decision is not None:
                self._add_decision(resource, tx.now, decision)
            return decision

        return record


def main(output: str, cases: Sequence[str]) -> None:
    """Without cases, record every controller test, the listed output tests and every profile."""
    if cases:
        files = [find_test_file(Path("tests"), case) for case in cases if case.endswith(".py")]
        seeds = [case for case in cases if not case.endswith(".py")]
    else:
        # A listed file may be newer than this commit.
        files = [CONTROLLER_TESTS, *(path for name in list_output_tests() for path in Path("tests").rglob(name))]
        seeds = list_seeds()
    with ZipFile(output, "w", ZIP_DEFLATED, compresslevel=1) as archive:
        recorder = Recorder(archive, seeds)
        # SEEDS is collected even without seeds, because it imports every controller.
        code = pytest.main([*OPTIONS, "--all", *map(str, files), str(SEEDS)], [recorder])
        if code == pytest.ExitCode.TESTS_FAILED:
            archive.comment = b"a case failed"  # its results are still compared, because they usually show why
        elif code != pytest.ExitCode.OK:
            sys.exit(f"the cases could not be run: pytest exited with {code:d}")
        elif silent := [case for case in cases or seeds if case not in recorder.recorded_cases]:
            sys.exit(f"nothing was recorded for {', '.join(silent)}")


def list_output_tests() -> list[str]:
    return [line for line in OUTPUT_TESTS.read_text().splitlines() if line and not line.startswith("#")]


def list_seeds() -> list[str]:
    counts = dict.fromkeys(PROFILES, 1) | {"everything": EVERYTHING_SEEDS}
    return [f"{profile}:{FIRST_SEED + offset}" for profile, seeds in counts.items() for offset in range(seeds)]


def find_test_file(directory: Path, name: str) -> Path:
    paths = list(directory.rglob(name))
    if len(paths) != 1:
        sys.exit(f"found {len(paths)} test files named {name}, expected 1")
    return paths[0]


def _is_traced(item: pytest.Item) -> bool:
    """Hypothesis derives its examples from a test's source text, so an edit would change them."""
    is_property = getattr(item.function, "is_hypothesis_test", False)
    return not is_property and not any(item.get_closest_marker(marker) for marker in UNTRACED_MARKERS)


@contextmanager
def _seeded_randomness(test: str) -> Iterator[None]:
    """Fix `secrets`, random UUIDs and the EC2 mock's instance IDs. Tests that share a server need different UUIDs."""
    instance_ids = (f"i-{number:017x}" for number in count(1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(random, "_urandom", random.Random(f"secrets {test}").randbytes)
        patch.setattr(os, "urandom", random.Random(test).randbytes)
        patch.setattr("moto.ec2.models.instances.random_instance_id", lambda: next(instance_ids))
        yield


def _modules_with(attribute: str) -> list[ModuleType]:
    loaded = [module for name, module in sys.modules.items() if name.startswith("rmctl.")]
    modules = [module for module in loaded if attribute in vars(module)]
    if not modules:
        pytest.exit(f"no module defines {attribute}: update tests/trace/recorder.py")
    return modules


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
