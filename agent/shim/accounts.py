"""Switches from root to a job's owner: permanently for a process, or temporarily for a thread.

Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

_BY_MACHINE = {"x86_64": [116, 119, 117], "aarch64": [159, 149, 147], "riscv64": [159, 149, 147]}
SYSTEM_CALLS = _BY_MACHINE.get(os.uname().machine, []) if ctypes.sizeof(ctypes.c_long) == 8 else []
"""The numbers of setgroups, setresgid and setresuid. The C library's wrappers would change every thread."""
UNCHANGED = -1

_syscall = ctypes.CDLL(None, use_errno=True).syscall


class Account(NamedTuple):
    uid: int
    gid: int
    groups: Sequence[int] = ()
    home: str = ""
    shell: str = ""


def become(account: Account) -> None:
    """Drop root for good. The owner gets the standard streams, since it could not otherwise open /dev/stdout."""
    for handle in range(3):
        if stat.S_ISFIFO(os.fstat(handle).st_mode) or os.isatty(handle):
            os.fchown(handle, account.uid, UNCHANGED)
    os.setgroups(account.groups)
    os.setresgid(account.gid, account.gid, account.gid)
    os.setresuid(account.uid, account.uid, account.uid)


@contextmanager
def acting_as(account: Account | None) -> Iterator[None]:
    """Give the calling thread the account's access to files, and no capabilities. Reentrant. Never await in the block.

    The real and saved user remain root, so the owner can neither signal nor trace the thread.
    """
    if account is None or os.geteuid() == account.uid:
        yield
        return
    set_groups, set_gids, set_uids = SYSTEM_CALLS
    gid, groups = os.getegid(), os.getgroups()
    try:
        _call(set_groups, len(account.groups), (ctypes.c_uint * len(account.groups))(*account.groups))
        _call(set_gids, UNCHANGED, account.gid, UNCHANGED)
        _call(set_uids, UNCHANGED, account.uid, UNCHANGED)
        yield
    finally:
        _call(set_uids, UNCHANGED, os.getuid(), UNCHANGED)
        _call(set_gids, UNCHANGED, gid, UNCHANGED)
        _call(set_groups, len(groups), (ctypes.c_uint * len(groups))(*groups))


def _call(*arguments: int | ctypes.Array[ctypes.c_uint]) -> None:
    if _syscall(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments)):
        raise OSError(ctypes.get_errno() or errno.EPERM, "cannot switch between root and the job's owner")
