"""Checks that the simulation catches every defect listed in defects.toml: `python -m tests.defects [NAME]...`.

Each defect is injected into the product or a simulated agent at import time, in a separate process. No file is
modified.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import subprocess
import sys
import time
import tomllib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, ModuleType

ROOT = Path(__file__).resolve().parents[1]
LIST = Path(__file__).with_name("defects.toml")
BUDGET = 200
"""The number of seeds within which a defect must be caught."""
CONCURRENCY = 2


@dataclass(frozen=True)
class Edit:
    """Replaces `before` with `after` in a file."""

    file: str
    before: str
    after: str

    @property
    def module(self) -> str:
        file = self.file if self.file.startswith("tests/") else f"rmctl/{self.file}"
        return file.removesuffix(".py").replace("/", ".").removesuffix(".__init__")


@dataclass(frozen=True)
class Defect:
    """A defect, with the simulation profile that exposes it and the first seed to try."""

    name: str
    profile: str
    seed: int
    traits: tuple[str, ...]
    edits: tuple[Edit, ...]


def listed() -> list[Defect]:
    entries = tomllib.loads(LIST.read_text(encoding="utf-8"))["defect"]
    return [
        Defect(
            e["name"],
            e["profile"],
            e.get("seed", 1),
            tuple(e.get("traits", "").split()),
            tuple(Edit(i["file"], i["from"], i["to"]) for i in e["edits"]),
        )
        for e in entries
    ]


def edited(source: str, edit: Edit) -> str:
    """Return the source with the edit applied. Raises ValueError unless the text to replace occurs exactly once."""
    if source.count(edit.before) != 1:
        raise ValueError(f"{edit.file} contains the text to replace {source.count(edit.before)} times, expected 1")
    return source.replace(edit.before, edit.after)


class RewritingLoader(importlib.machinery.SourceFileLoader):
    """Compiles the edited source, bypassing the bytecode cache."""

    def __init__(self, name: str, path: str, edits: Sequence[Edit]) -> None:
        super().__init__(name, path)
        self._edits = edits

    def get_code(self, fullname: str) -> CodeType:
        source = Path(self.path).read_text(encoding="utf-8")
        for edit in self._edits:
            source = edited(source, edit)
        return self.source_to_code(source.encode(), self.path)


class Finder(importlib.abc.MetaPathFinder):
    def __init__(self, defect: Defect) -> None:
        self._edits: dict[str, list[Edit]] = {}
        for edit in defect.edits:
            self._edits.setdefault(edit.module, []).append(edit)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        edits = self._edits.get(fullname)
        if edits is None:
            return None
        file = str(ROOT / edits[0].file)
        return importlib.util.spec_from_file_location(fullname, file, loader=RewritingLoader(fullname, file, edits))


def play(defect: Defect, budget: int) -> int:
    """Inject the defect into this process permanently. Return 0 as soon as a seed exposes it, or 1 if none does."""
    sys.meta_path.insert(0, Finder(defect))
    from tests.simulation.quiet import log_nothing
    from tests.simulation.world import World

    log_nothing()
    for seed in range(defect.seed, defect.seed + budget):
        world = World(seed, defect.profile, traits=defect.traits)
        world.fails_fast = True
        try:
            world.run()
        except Exception as error:
            print(f"{defect.profile} {seed}: {type(error).__name__}: {error}"[:200].splitlines()[0])
            return 0
    return 1


def search(defect: Defect, budget: int = BUDGET) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-B", "-m", "tests.defects", "--play", defect.name, str(budget)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def verdict(defect: Defect, result: subprocess.CompletedProcess[str], budget: int = BUDGET) -> tuple[bool, str]:
    """Return whether the search caught the defect, and its output. The same seed must pass without the defect."""
    from tests.simulation.quiet import log_nothing
    from tests.simulation.runs import run_seed

    if result.returncode > 1 or result.stderr:
        return False, result.stderr.strip()[-500:]
    if result.returncode:
        return False, f"not found in {budget} seeds of {defect.profile} from {defect.seed}"
    output = result.stdout.strip()
    profile, seed = output.partition(":")[0].split()
    log_nothing()
    if run_seed(int(seed), profile, traits=defect.traits, verbose=False).has_failed:
        return False, f"the seed also fails without the defect: {output}"
    return True, output


def main(names: list[str]) -> int:
    started = time.perf_counter()
    defects = [defect for defect in listed() if not names or defect.name in names]
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        caught_count = 0
        for defect, result in zip(defects, pool.map(search, defects), strict=True):
            caught, output = verdict(defect, result)
            caught_count += caught
            print(f"{'found' if caught else 'SURVIVED':8} {defect.name:28} {output}", flush=True)
    print(f"{caught_count} of {len(defects)} found in {time.perf_counter() - started:.0f} s")
    return int(caught_count < len(defects))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--play"]:
        sys.exit(play(next(d for d in listed() if d.name == sys.argv[2]), int(sys.argv[3])))
    sys.exit(main(sys.argv[1:]))
