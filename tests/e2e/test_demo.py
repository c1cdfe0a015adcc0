"""The demos from end to end: each example gets where its file expects it, and people read what the golden files say."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from rmctl.cli.demo.workspace import NAME, claim_workspace

COMMAND = (sys.executable, "-m", "rmctl", "demo", "--once")
AGE = re.compile(r"(?<=  )\d+[smh] *(?=  \S)")


def demo(folder: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    """One run with a folder of its own."""
    return subprocess.run([*COMMAND, *flags, "--data", str(folder)], capture_output=True, text=True, check=False)


def steady(text: str, folder: Path) -> str:
    """Without what differs from run to run: process ids, ages, the folder, a port."""
    named = re.sub(r"pid \d+", "pid N", text.replace(str(folder), "FOLDER"))
    named = re.sub(r"((forge|EC2) ready +http://127.0.0.1:)\d+", r"\1PORT", named)
    named = re.sub(r"\b(spot-|i-)[0-9a-f]{8,}", r"\1ID", named)
    return AGE.sub(lambda found: "AGE".ljust(len(found[0])), named)


def test_the_demo_brings_every_example_where_its_file_expects_it(
    tmp_path: Path, golden: Callable[[str, str], None]
) -> None:
    ran = demo(tmp_path / "demo")
    assert (ran.returncode, ran.stderr) == (0, "")
    golden("cli/demo-once.txt", steady(ran.stdout, tmp_path / "demo"))


def test_the_cloud_demo_buys_machines_for_its_jobs_and_gives_them_back(
    tmp_path: Path, golden: Callable[[str, str], None]
) -> None:
    ran = demo(tmp_path / "demo", "--cloud")
    assert (ran.returncode, ran.stderr) == (0, "")
    golden("cli/demo-cloud.txt", steady(ran.stdout, tmp_path / "demo"))


def test_a_second_demo_on_one_machine_says_so_in_one_line(tmp_path: Path) -> None:
    with claim_workspace(tmp_path / "first"):
        ran = demo(tmp_path / "second")
    both = "both would serve on 127.0.0.11 to 127.0.0.13"
    told = f"rmctl: error: another demo runs on this machine (process {os.getpid()}): {both}"
    hint = "hint: stop it with Ctrl-C first"
    assert (ran.returncode, ran.stdout, ran.stderr.splitlines()) == (1, "", [told, hint])


def test_the_claim_goes_with_its_holder(tmp_path: Path) -> None:
    claim_workspace(tmp_path / "a").close()
    with claim_workspace(tmp_path / "b") as again:
        assert again.getsockname() == NAME.encode()
