"""A web app without a SIGTERM handler: `plain_app.py PORT DIRECTORY`.

It appends each POST's body to `DIRECTORY/posts`, and takes as many seconds as the path says. It does not start while
`DIRECTORY/pause` exists, exits if it finds `DIRECTORY/fail`, and creates `DIRECTORY/twice` beside another instance.
A GET gets status 500 with the probability in the variable `FAILING`, and no response if `HANGING` is set.
It listens after `DELAY` seconds, on `ADDRESS` and `PORT` if they are set. The response to `/endless` never ends.
"""

from __future__ import annotations

import fcntl
import os
import random
import sys
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        if "HANGING" in os.environ:
            time.sleep(300)
        if self.path == "/endless":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: audio/mpeg\r\n\r\n")
            while self.wfile.write(b"."):
                time.sleep(1)
        status = b"500 Broken" if random.random() < float(os.environ.get("FAILING", "0")) else b"200 OK"
        self.wfile.write(b"HTTP/1.1 %s\r\nContent-Length: 0\r\n\r\n" % status)

    def do_POST(self) -> None:
        with (directory / "posts").open("ab") as posts:
            posts.write(self.rfile.read(int(self.headers["Content-Length"])) + b"\n")
        time.sleep(float(self.path[1:] or 0))
        body = os.environ["RM_INSTANCE"].encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


class Server(ThreadingTCPServer):
    request_queue_size = 1024
    allow_reuse_address = True


if __name__ == "__main__":
    directory = Path(sys.argv[2])
    try:
        fcntl.flock(os.open(directory / "lock", os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        (directory / "twice").touch()
    while (directory / "pause").exists():
        time.sleep(0.05)
    if (directory / "fail").exists():
        sys.exit(1)
    time.sleep(float(os.environ.get("DELAY", "0")))
    Server((os.environ.get("ADDRESS", "0.0.0.0"), int(os.environ.get("PORT", sys.argv[1]))), Handler).serve_forever()
