"""Forks a process for each request: `python -m tests.support.fork_server SOCKET_FD PRELOAD`.

A request is a pickled `Request` with four descriptors: the standard streams, and a pipe to which the server writes the
child's pid and then its exit code. The server exits when the socket closes.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import pickle
import select
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Sequence
from contextlib import suppress
from typing import NoReturn

from tests.support import preload
from tests.support.fork_command import NUMBER
from tests.support.pidfds import pidfd_open

Request = tuple[str, Sequence[str], dict[str, str], str, bool]
"""The code, its arguments, its environment, its working directory, and whether it starts a new session."""
MAX_REQUEST_BYTES = 1 << 18


def serve(control: socket.socket) -> None:
    children: dict[int, tuple[int, int]] = {}  # the pid and status pipe for each pidfd
    while True:
        for ready in select.select([control, *children], [], [])[0]:
            if ready is not control:
                pid, status = children.pop(ready)
                _report(status, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                _close(status, ready)
                continue
            message, descriptors, _, _ = socket.recv_fds(control, MAX_REQUEST_BYTES, 4)
            if not message:
                return
            *streams, status = descriptors
            if (pid := os.fork()) == 0:
                _close(control.detach(), status, *children, *(pipe for _, pipe in children.values()))
                _run(pickle.loads(message), streams)  # noqa: S301 - from the parent process
            _close(*streams)
            children[pidfd_open(pid)] = pid, status
            _report(status, pid)


def _report(status: int, number: int) -> None:
    with suppress(BrokenPipeError):
        os.write(status, NUMBER.pack(number))


def _close(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


def _run(request: Request, streams: Sequence[int]) -> NoReturn:
    """Behave like `python -c`, apart from finalizing the interpreter."""
    code, args, environment, cwd, new_session = request
    exit_code = 1
    try:
        if new_session:
            os.setsid()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        for target, descriptor in enumerate(streams):
            os.dup2(descriptor, target)
        _close(*streams)
        sys.stdin, sys.stdout = _text_stream(0, "r"), _text_stream(1, "w")
        sys.stderr = _text_stream(2, "w", errors="backslashreplace", buffering=1)
        _set_environment(environment)
        os.chdir(cwd)
        sys.argv = ["-c", *args]
        exec(code, {"__name__": "__main__"})  # noqa: S102 - the test's own program
        exit_code = 0
    except SystemExit as exit_:
        if isinstance(exit_.code, int | None):
            exit_code = exit_.code or 0
        else:
            print(exit_.code, file=sys.stderr)
    except BaseException:
        traceback.print_exc()
    finally:
        try:
            threading._shutdown()
            atexit._run_exitfuncs()
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(exit_code)


def _text_stream(descriptor: int, mode: str, **options) -> io.TextIOWrapper:
    return open(descriptor, mode, closefd=False, **options)


def _set_environment(environment: dict[str, str]) -> None:
    current = dict(os.environ)
    for name in current.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment.items() - current.items())


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()
    getattr(preload, sys.argv[2])()
    gc.freeze()  # a collection would copy every page into the child
    gc.enable()
    serve(socket.socket(fileno=int(sys.argv[1])))
    os._exit(0)
