"""Simulates thousands of power losses: `python -m tests.powerloss [STATES [SEED]]`."""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

from tests.powerloss.explore import explore, trace


def main(states: int, seed: int) -> int:
    """Returns 0 if synchronous=FULL loses nothing and synchronous=NORMAL loses something, else 1."""
    start = time.perf_counter()
    surveys = {}
    with tempfile.TemporaryDirectory(prefix="rmctl-powerloss-") as directory:
        for synchronous in ("FULL", "NORMAL"):
            traced = trace(Path(directory), synchronous)
            syncs = sum(event.type == "S" for event in traced)
            survey = surveys[synchronous] = explore(traced, states, seed, Path(directory) / "state")
            print(f"synchronous={synchronous}: {len(traced)} events, {syncs} syncs, {survey}", flush=True)
    print(f"seed {seed}, {time.perf_counter() - start:.0f} s")
    return int(set(surveys["FULL"].outcomes) != {"whole"} or not surveys["NORMAL"].outcomes["lost"])


if __name__ == "__main__":
    numbers = [int(word) for word in sys.argv[1:]]
    sys.exit(main(numbers[0] if numbers else 3000, numbers[1] if len(numbers) > 1 else time.time_ns() % 1_000_000_007))
