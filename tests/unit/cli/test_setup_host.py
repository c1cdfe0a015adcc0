"""The parts of `rmctl setup` that run a host's own programs."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from rmctl.cli.setup.host import facts, system
from rmctl.resources.installation import CHECK_PYTHON


@pytest.mark.needs("haproxy", "nginx", "nginx-stream", "restic")
def test_the_versions_of_real_programs_are_read(monkeypatch):
    monkeypatch.setenv("PATH", system.SYSTEM_PATH)
    versions = facts.read_program_versions()
    assert versions.keys() == {"haproxy", "nginx", "restic"}
    for name, version in versions.items():
        assert system.run("dpkg-query", "--show", "--showformat=${source:Upstream-Version}", name) == version
    assert not facts.lacks_stream_module()


@pytest.mark.parametrize(("minor", "is_refused"), [(10, True), (11, False), (14, False), (15, True)])
def test_only_a_python_that_the_lock_has_wheels_for_is_used(minor, is_refused):
    program = f"import sys; sys.version_info = (3, {minor}, 2, 'final', 0); {CHECK_PYTHON}"
    assert subprocess.run([sys.executable, "-IS", "-c", program], check=False).returncode == is_refused


def test_apt_is_tried_again_until_another_process_has_released_its_lock(tmp_path, monkeypatch):
    programs = {
        "apt-get": f'[ -e {tmp_path}/released ] || exit 100; echo "$@" >{tmp_path}/command',
        "sleep": f"touch {tmp_path}/released",
    }
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    system.install_packages(["python3.12-venv"])
    assert (tmp_path / "command").read_text().endswith(" install python3.12-venv\n")
