"""The program of every process job: `python -S job.py LEDGER VERSION SECONDS`.

It serves HTTP if it has a port. It completes after SECONDS, unless that is 0, and fails if its version is broken.
"""

import json
import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

SHUTDOWN_SECONDS = 0.5
"""A replacement that starts without waiting for the exit overlaps with this."""
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok"


def main(ledger: str, version: str, seconds: str) -> int:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    file = os.open(ledger, os.O_WRONLY | os.O_APPEND)
    identity = {
        "subject": os.environ["RM_JOB"],
        "instance": os.environ["RM_INSTANCE"],
        "node": os.environ["RM_NODE"],
        "task": os.environ.get("RM_TASK_INDEX", ""),
    }

    def record(event: str) -> None:
        os.write(file, json.dumps({"at": time.time(), "event": event, **identity}).encode() + b"\n")

    record("start")
    if version.endswith("-crashes"):
        record("exit")
        return 1
    if port := os.environ.get("RM_PORT"):
        listener = socket.create_server((os.environ["RM_NODE_ADDRESS"], int(port)))
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
    record("ready")
    deadline = time.monotonic() + (float(seconds) or float("inf"))
    while time.monotonic() < deadline:
        if signal.sigtimedwait([signal.SIGTERM], 1):
            record("term")
            time.sleep(SHUTDOWN_SECONDS)
            record("exit")
            return 128 + signal.SIGTERM
        record("alive")
    record("exit")
    return 0


def serve(listener: socket.socket) -> None:
    while True:
        threading.Thread(target=respond, args=(listener.accept()[0],), daemon=True).start()


def respond(connection: socket.socket) -> None:
    with connection, suppress(OSError):
        if connection.recv(4096):
            connection.sendall(RESPONSE)
        while connection.recv(4096):  # closing with unread data would reset the connection
            pass


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
