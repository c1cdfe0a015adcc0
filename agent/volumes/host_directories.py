"""Tells whether a host path that a container mounts can hold data that exists only on this machine."""

from __future__ import annotations

from pathlib import Path

import psutil

SHARED_FILE_SYSTEMS = frozenset(
    {
        *("9p", "afs", "autofs", "beegfs", "ceph", "ceph-fuse", "cifs", "gfs2", "glusterfs", "gpfs", "lustre", "nfs"),
        *("nfs4", "ocfs2", "smb3", "wekafs"),
        *("blobfuse2", "gcsfuse", "juicefs", "mfs", "mountpoint-s3", "rclone", "s3fs", "seaweedfs", "sshfs"),
    }
)
"""A FUSE file system is listed without `fuse.`. An unknown type counts as local, since a needless pin loses nothing."""
VOLATILE_FILE_SYSTEMS = frozenset(
    {"bpf", "cgroup", "cgroup2", "debugfs", "devpts", "devtmpfs", "hugetlbfs", "proc", "ramfs", "sysfs", "tmpfs"}
)


def is_local_directory(path: Path) -> bool:
    """`path` has no symbolic links. It is not touched unless it is local, because a network mount may hang."""
    mounts = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    kind = next((mounts[point] for point in (path, *path.parents) if point in mounts), "")
    return kind.removeprefix("fuse.") not in SHARED_FILE_SYSTEMS | VOLATILE_FILE_SYSTEMS and path.is_dir()
