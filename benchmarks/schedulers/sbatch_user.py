"""Times the Slurm commands on the PATH as an ordinary user, and prints the results as JSON.

This program runs in the user's home directory on either system, so it imports nothing from the checkout.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

STARTS = 9
COMMAND_SAMPLES = 15
FIFO = Path("fifo")
SBATCH = ("sbatch", "--parsable", "--output=/dev/null")


def main(tasks: int, slots: int) -> None:
    os.mkfifo(FIFO)
    _, *starts = (time_first_instruction() for _ in range(1 + STARTS))
    print(json.dumps({"first": median(starts) * 1000, "array": time_array(tasks), **time_commands(slots)}))


def time_first_instruction() -> float:
    time.sleep(1 + random.random())  # Slurm schedules on a timer, so the submissions must not follow its rhythm
    began = time.monotonic()
    with subprocess.Popen((*SBATCH, "--wrap", f"echo >{FIFO}"), stdout=subprocess.DEVNULL):
        FIFO.read_bytes()
        seconds = time.monotonic() - began
    await_empty_queue()
    return seconds


def time_array(tasks: int) -> float:
    """Polling would take CPU time from the tasks, so it starts only when the last task does."""
    began = time.monotonic()
    job = run(*SBATCH, f"--array=1-{tasks}", "--wrap", f"[ $SLURM_ARRAY_TASK_ID != {tasks} ] || echo >{FIFO}")
    FIFO.read_bytes()
    await_empty_queue()
    seconds = time.monotonic() - began
    assert run("squeue", "-h", "-t", "all", "-j", job, "-o", "%T").split() == ["COMPLETED"] * tasks
    return seconds


def time_commands(slots: int) -> dict[str, float]:
    """Return each command's median milliseconds. Every slot is taken, so no job starts meanwhile."""
    commands = {"sbatch": (*SBATCH, "--wrap", "sleep 600"), "squeue": ("squeue",), "get": ("rmctl", "get", "jobs")}
    for _ in range(slots):
        run(*commands["sbatch"])
    while len(run("squeue", "-h", "-t", "R", "-o", "%i").split()) < slots:
        time.sleep(0.2)
    samples = defaultdict(list)
    for name, command in [*commands.items()] * COMMAND_SAMPLES:
        if shutil.which(command[0]):
            time.sleep(0.2)
            began = time.monotonic()
            run(*command)
            samples[name].append((time.monotonic() - began) * 1000)
    return {name: median(values) for name, values in samples.items()}


def await_empty_queue() -> None:
    while run("squeue", "-h"):
        time.sleep(0.05)


def run(*command: str) -> str:
    return subprocess.check_output(command, text=True).strip()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
