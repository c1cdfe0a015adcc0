"""Counts visits in PostgreSQL: `app.py ADDRESS PORT`."""

import signal
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def query(statement: str) -> str:
    return subprocess.run(["psql", "-qAtc", statement], stdout=subprocess.PIPE, text=True, check=True).stdout


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = "ok\n" if self.path == "/healthz" else "You are visitor " + query("SELECT nextval('visits')")
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


query("SELECT pg_advisory_xact_lock(1); CREATE SEQUENCE IF NOT EXISTS visits")
with ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler) as server:
    server.daemon_threads = False  # so that open requests finish after SIGTERM
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
    server.serve_forever()
