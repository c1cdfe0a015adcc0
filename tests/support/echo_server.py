"""A job for the traffic tests: `echo_server.py http|udp ADDRESS PORT`. It responds with its node and its version."""

from __future__ import annotations

import os
import socket
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

NAME = f"{os.environ.get('RM_NODE_ADDRESS')} {os.environ.get('VERSION', '')}".strip().encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get("Upgrade") == "websocket":
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n")
            self.wfile.write(b"Sec-WebSocket-Accept: unchecked\r\n\r\n")
            for line in self.rfile:
                self.wfile.write(line)
            return
        body = str(self.headers).encode() if self.path == "/headers" else NAME
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    do_POST = do_GET  # noqa: N815


def serve(protocol: str, address: tuple[str, int]) -> None:
    if protocol == "http":
        ThreadingHTTPServer(address, Handler).serve_forever()
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(address)
        while True:
            data, sender = server.recvfrom(2048)
            server.sendto(b"%s %s" % (data, NAME), sender)


if __name__ == "__main__":
    serve(sys.argv[1], (sys.argv[2], int(sys.argv[3])))
