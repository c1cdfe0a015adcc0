"""Runs a job whose log disk fills up: `unshare -rm python -m tests.support.full_log_disk DIR`."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.fork_client import ForkClient
from rmctl.agent.jobs.launch import Launched, launch
from rmctl.agent.logs import reading as logs
from tests.support.full_disk import Disk
from tests.support.waiting import until

SECRET = "hunter22"
WRITER = """
import os, sys, time

def say(word):
    for number in range(20_000): print(word, number, "hunter22" if number % 10 == 0 else "x" * 50)

def wait_for(name):
    while not os.path.exists(name): time.sleep(0.01)

say("before"); sys.stdout.flush(); open("written", "w").close(); wait_for("full")
say("during"); open("went-on", "w").close(); wait_for("free")
say("after")
"""


def main(directory: Path) -> dict[str, object]:
    disk = Disk(directory / "disk")
    instance = InstanceDirectory(directory / "i-1")
    instance.create({})
    facts = {"uid": "u", "instance": "i-1", "attempt": 1}
    output = {"folder": str(directory / "disk" / "output"), "keep": 2**26, "facts": facts, "secrets": [SECRET]}
    cwd = os.open(directory, os.O_RDONLY)
    command = (sys.executable, "-c", WRITER)
    job = launch(ForkClient(), instance, command=command, env={}, cwd=cwd, grace=1, fence=None, output=output)
    assert isinstance(job, Launched), job
    until((directory / "written").exists)
    disk.fill()
    (directory / "full").touch()
    until((directory / "went-on").exists)
    disk.free()
    (directory / "free").touch()
    instance.wait_for_shim()
    end = instance.exit()
    text = b"".join(file.path.read_bytes() for file in logs.list_files(directory / "disk" / "output")).decode()
    lines = text.splitlines()
    return {
        "code": None if end is None else end.code,
        "gaps": text.count("of output were lost"),
        "secrets": text.count(SECRET),
        "first": lines[0],
        "last": lines[-1][:11],
        "lines before": sum(line.startswith("before ") for line in lines),
        "lines after": sum(line.startswith("after ") for line in lines),
    }


if __name__ == "__main__":
    print(json.dumps(main(Path(sys.argv[1]))))
