"""Files that survive a crash and a full disk."""

from __future__ import annotations

import errno
import subprocess
import sys
from pathlib import Path

import pytest

from rmctl.agent.shim.files import RESERVED_BYTES, read_json, replace_json, reserve

SCRIPT = """
import os, sys
from pathlib import Path
from rmctl.agent.shim.files import replace_json, reserve
directory = Path(sys.argv[1])
os.system(f"mount -t tmpfs -o size=64k tmpfs {directory}")
reserve(directory / "reserved")
try:
    with (directory / "filler").open("wb", buffering=0) as filler:
        while True:
            filler.write(bytes(4096))
except OSError:
    pass
replace_json(directory / "reserved", {"code": 3})
print((directory / "reserved").read_text())
try:
    replace_json(directory / "other", {"code": 3})
except OSError as error:
    print(error.errno)
"""


@pytest.mark.needs("user-namespaces")
def test_a_reserved_file_is_written_on_a_full_disk(tmp_path: Path) -> None:
    unshare = ["unshare", "--map-root-user", "--mount"]
    if subprocess.run([*unshare, "mount", "-t", "tmpfs", "tmpfs", "/mnt"], capture_output=True, check=False).returncode:
        print("cannot mount a file system on this host")
        return
    result = subprocess.run(
        [*unshare, sys.executable, "-c", SCRIPT, tmp_path], capture_output=True, text=True, check=False
    )
    assert result.stdout.splitlines() == ['{"code":3}', str(errno.ENOSPC)], result.stderr


def test_a_replaced_file_contains_none_of_the_reserved_padding(tmp_path: Path) -> None:
    reserve(tmp_path / "a")
    assert (tmp_path / "a.new").stat().st_size == RESERVED_BYTES
    replace_json(tmp_path / "a", {"b": 1})
    assert ((tmp_path / "a").read_bytes(), read_json(tmp_path / "a")) == (b'{"b":1}', {"b": 1})
    assert [path.name for path in tmp_path.iterdir()] == ["a"]
