"""The web app under release: `app.py PORT VERSION BEHAVIOUR EVENTS_FILE`.

A run has about fifty of these processes, so it imports only asyncio. The behaviour affects pages, never the probe.
"""

import asyncio
import os
import signal
import socket
import struct
import sys
import time

PAGE_SECONDS = 0.2
POLL_SECONDS = 25
COLD_CACHE_SECONDS = 12
SLOW_START_SECONDS = 15
CRASH_SECONDS = {"crash": 3, "late-crash": 40}
WRONG_PORT_OFFSET = 10_000
BODY = b"." * 2000
WEBSOCKET = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
"""Every client sends the same key."""
FAILING_PAGES = {"all-500": "01234", "two-paths-500": "01", "one-path-500": "0"}
HANGING_PAGES = {"hang": "01234", "two-paths-hang": "01"}


class App:
    def __init__(self, port, version, behaviour, events_file):
        self.port = int(port)
        self.version = version
        self.behaviour = behaviour
        self.events_file = events_file
        self.warm_at = time.monotonic() + (COLD_CACHE_SECONDS if behaviour == "cold-cache" else 0)

    async def run(self):
        self.note("started")
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self.exit, "stopped", 0)
        if self.behaviour in CRASH_SECONDS:
            loop.call_later(CRASH_SECONDS[self.behaviour], self.exit, "crashed", 1)
        if self.behaviour == "slow-start":
            await asyncio.sleep(SLOW_START_SECONDS)
        address = "127.0.0.1" if self.behaviour == "loopback" else "0.0.0.0"
        port = self.port + WRONG_PORT_OFFSET if self.behaviour == "moved-port" else self.port
        server = await asyncio.start_server(self.serve, address, port)
        self.note("listening")
        await server.serve_forever()

    def note(self, change):
        with open(self.events_file, "a") as events:  # noqa: PTH123
            print(time.time(), os.environ["RM_JOB"], self.version, change, file=events)

    def exit(self, change, code):
        self.note(change)
        os._exit(code)

    async def serve(self, reader, writer):
        try:
            while not writer.is_closing():
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
                await self.respond(head, reader, writer)
                await writer.drain()
        except (OSError, EOFError):
            pass
        finally:
            writer.close()

    async def respond(self, head, reader, writer):
        match head.split()[1].split("/")[1:]:
            case ["healthz"]:
                self.send(writer, 200)
            case ["page", page]:
                await self.send_page(page, writer)
            case ["poll"] if self.behaviour != "no-polls":
                await asyncio.sleep(POLL_SECONDS)
                self.send(writer, 200)
            case ["events"]:
                await self.stream(writer, self.head(200, "Content-Type: text/event-stream"), b"data: tick\n\n")
            case ["socket"]:
                await self.stream(writer, self.head(101, WEBSOCKET), b"\x81\x04tick")
            case ["download"]:
                writer.write(self.head(200, f"Content-Length: {10 * len(BODY)}"))
                for _ in range(10):
                    writer.write(BODY)
                    await writer.drain()
                    await asyncio.sleep(0.3)
            case ["upload"] if self.behaviour == "early-413":
                self.send(writer, 413)
                writer.close()
            case ["upload"]:
                await reader.readexactly(int(head.partition("content-length:")[2].split()[0]))
                self.send(writer, 200)
            case ["broken"]:
                self.send(writer, 500)
            case _:
                self.send(writer, 404)

    async def send_page(self, page, writer):
        if page in FAILING_PAGES.get(self.behaviour, ""):
            self.send(writer, 500)
        elif self.behaviour == "all-404":
            self.send(writer, 404)
        elif page in HANGING_PAGES.get(self.behaviour, ""):
            await asyncio.sleep(3600)
        elif self.behaviour == "break-off":
            writer.write(self.head(200, "Content-Length: 5000") + b"<html>")
            writer.close()
        elif self.behaviour == "reset":
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()
        elif self.behaviour == "late-503":
            await asyncio.sleep(2)
            self.send(writer, 503)
        else:
            seconds = 50 * PAGE_SECONDS if self.behaviour == "slow" else PAGE_SECONDS
            await asyncio.sleep(max(self.warm_at - time.monotonic(), 0) + seconds)
            self.send(writer, 200)

    async def stream(self, writer, head, message):
        writer.write(head)
        while True:
            writer.write(message)
            await writer.drain()
            await asyncio.sleep(2)

    def send(self, writer, status):
        writer.write(self.head(status, f"Content-Length: {len(BODY)}") + BODY)

    def head(self, status, fields):
        return f"HTTP/1.1 {status} -\r\nX-Version: {self.version}\r\nX-Member: {self.port}\r\n{fields}\r\n\r\n".encode()


if __name__ == "__main__":
    asyncio.run(App(*sys.argv[1:]).run())
