"""A web app on port 8101 that serves only between `start` and `pause`, and responds with the request's number."""

from __future__ import annotations

from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

from rmctl.handover import Handover


class Server(TCPServer):
    request_queue_size = 1024
    allow_reuse_address = True
    timeout = 0.2
    served = 0


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        Server.served += 1
        body = b"%d" % Server.served
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


if __name__ == "__main__":
    server, handover = Server(("0.0.0.0", 8101), Handler), Handover()
    Server.served = int(handover.start() or 0)
    while True:
        server.handle_request()
        handover.checkpoint(Server.served)
