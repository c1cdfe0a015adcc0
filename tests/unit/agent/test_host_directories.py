"""Which host paths can hold data that exists only on this machine."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from rmctl.agent.volumes.host_directories import is_local_directory


@pytest.mark.parametrize(
    ("kind", "is_local"),
    [("nfs4", False), ("cifs", False), ("fuse.sshfs", False), ("tmpfs", False), ("zfs", True), ("fuse.mergerfs", True)],
)
def test_the_innermost_mount_decides(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, is_local: bool
) -> None:
    mounts = {"/": "ext4", str(tmp_path / "mount"): kind}
    table = [SimpleNamespace(mountpoint=point, fstype=fstype) for point, fstype in mounts.items()]
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_options: table)
    for name in ("mount/db", "mounted"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "file").touch()
    assert is_local_directory(tmp_path / "mount/db") == is_local
    assert is_local_directory(tmp_path / "mounted")
    assert not is_local_directory(tmp_path / "file")
