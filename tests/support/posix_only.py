"""Runs `rmctl` without the interfaces that macOS lacks: `python posix_only.py ARGUMENT...`.

With `--import-all`, it loads every command, and all of `setup`, instead.
"""

from __future__ import annotations

import ctypes
import fcntl
import importlib
import os
import pkgutil
import re
import resource
import select
import signal
import socket
import sys
import time

import psutil  # noqa: F401  it has its own implementation for each system

LINUX_ONLY = {
    os: r"sched_\w+affinity|pidfd_open|P_PIDFD|pipe2|waitid|fdatasync|eventfd\w*|memfd_create|splice|copy_file_range|"
    r"\w+xattr|[gs]etres[ug]id|posix_f\w+|getrandom|unshare|setns|O_(PATH|TMPFILE|NOATIME|DIRECT)",
    select: r"epoll|EPOLL\w+|POLLRDHUP",
    signal: r"pidfd_send_signal|sigtimedwait|sigwaitinfo|SIG(RTMIN|RTMAX|PWR|STKFLT|POLL|CLD)",
    socket: r"SO_(PEERCRED|PASSCRED|BINDTODEVICE)|TCP_(KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK)|AF_(NETLINK|PACKET)|"
    r"SOCK_(CLOEXEC|NONBLOCK)|MSG_(MORE|CMSG_CLOEXEC)",
    fcntl: r"F_[GS]ETPIPE_SZ|F_ADD_SEALS",
    resource: r"prlimit",
    time: r"CLOCK_BOOTTIME",
}


def refuse(event: str, arguments: tuple) -> None:
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(arguments[0])
    if event == "ctypes.dlsym" and isinstance(arguments[0], ctypes.CDLL) and arguments[1] in ("prctl", "syscall"):
        raise AttributeError(arguments[1])


def import_all() -> None:
    from rmctl.cli import setup
    from rmctl.cli.command_table import VERBS

    modules = (module.name for module in pkgutil.walk_packages(setup.__path__, f"{setup.__name__}."))
    for name in (*(verb.module for verb in VERBS.values()), *modules, "rmctl.client"):
        importlib.import_module(name)


if __name__ == "__main__":
    for module, pattern in LINUX_ONLY.items():
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)
    sys.addaudithook(refuse)
    from rmctl.cli.main import main

    sys.exit(import_all() if sys.argv[1:] == ["--import-all"] else main())
