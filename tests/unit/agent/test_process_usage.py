"""Reading a cgroup's usage, and a process tree's."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from rmctl.agent.jobs.process_usage import ProcessTable, Reading, find_own_cgroup, is_container_init, read_cgroup


def test_a_cgroups_memory_excludes_reclaimable_file_cache(tmp_path: Path) -> None:
    (tmp_path / "cpu.stat").write_text("usage_usec 2500000\nuser_usec 2000000\nsystem_usec 500000\n")
    assert read_cgroup(str(tmp_path)) is None
    (tmp_path / "memory.current").write_text("9000\n")
    (tmp_path / "memory.stat").write_text("anon 5000\nfile 4000\ninactive_file 3000\nactive_file 1000\n")
    assert read_cgroup(str(tmp_path)) == Reading(2.5, 6000)


def test_an_ordinary_child_is_a_descendant_without_its_own_cgroup_or_namespace() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert child.pid in ProcessTable().list_descendants(os.getppid())
        assert (find_own_cgroup(child.pid, os.getpid()), is_container_init(child.pid)) == ("", False)
