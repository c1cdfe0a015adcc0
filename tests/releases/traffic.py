"""One site's clients. Visitors arrive in an open loop, so a site that hangs gets as many requests as a healthy one."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Literal

from tests.releases.edge import LONE_ADDRESSES, VISITOR_ADDRESSES, Edge

VISITOR_PATIENCE_SECONDS = 30
POLL_PATIENCE_SECONDS = 60
RETRY_SECONDS = 1
UPLOAD = bytes(4 * 1024 * 1024)
SCANNED_PATHS = 400
WEBSOCKET = (
    "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
)


@dataclass
class Request:
    client: str
    address: str
    path: str
    start: float
    header_seconds: float | None = None
    seconds: float | None = None
    status: int | None = None
    ending: Literal["complete", "broken", "left", "open"] = "open"
    """`broken`: the connection ended early. `left`: the client stopped waiting. `open`: the case ended first."""
    version: str | None = None
    member: int | None = None

    @property
    def has_failed(self) -> bool:
        return self.ending != "complete" or self.status >= 400


class Traffic:
    def __init__(self, edge: Edge, host: str, seed: str) -> None:
        self.requests: list[Request] = []
        self._edge = edge
        self._host = host
        self._seed = seed
        self._new_version_answered = asyncio.Event()
        self._visits: set[asyncio.Task] = set()
        self._others: set[asyncio.Task] = set()

    def start(self, rate: float, clients: str) -> None:
        self._spawn(self._arrive("page", rate, self._visit, self._visits))
        match clients:
            case "polls":
                for address in LONE_ADDRESSES:
                    self._spawn(self._poll(address))
            case "streams":
                for address in LONE_ADDRESSES[:4]:
                    self._spawn(self._listen("events", address, ""))
                for address in LONE_ADDRESSES[4:]:
                    self._spawn(self._listen("socket", address, WEBSOCKET))
            case "leavers":
                self._spawn(self._arrive("leaver", rate / 2, self._leave_early, self._others))
            case "uploads":
                self._spawn(self._arrive("upload", rate / 2, self._upload, self._others))
            case "scanner":
                self._spawn(self._scan())
            case "repeater":
                self._spawn(self._repeat())

    def stop(self) -> None:
        """End the arrivals, and every client but the pages' visitors."""
        for task in self._others:
            task.cancel()

    async def wait_for_visitors(self) -> None:
        await asyncio.gather(*self._others, *self._visits, return_exceptions=True)

    def _spawn(self, client: Coroutine) -> None:
        self._others.add(asyncio.create_task(client))

    def _random(self, purpose: str) -> random.Random:
        return random.Random(f"{self._seed} {purpose}")

    async def _arrive(
        self, purpose: str, rate: float, request: Callable[[random.Random], Coroutine], tasks: set[asyncio.Task]
    ) -> None:
        chance = self._random(purpose)
        next_at = time.monotonic()
        while True:
            next_at += chance.expovariate(rate)
            await asyncio.sleep(next_at - time.monotonic())
            tasks.add(asyncio.create_task(request(chance)))

    def _visit(self, chance: random.Random) -> Coroutine:
        return self._send("page", chance.choice(VISITOR_ADDRESSES), f"/page/{chance.randrange(5)}")

    def _leave_early(self, chance: random.Random) -> Coroutine:
        """Half of these clients leave before the response header, and half during the body."""
        path, seconds = chance.choice([(f"/page/{chance.randrange(5)}", 0.1), ("/download", 1)])
        return self._send("leaver", chance.choice(VISITOR_ADDRESSES), path, seconds)

    def _upload(self, chance: random.Random) -> Coroutine:
        return self._send("upload", chance.choice(VISITOR_ADDRESSES), "/upload", body=UPLOAD)

    async def _poll(self, address: str) -> None:
        await asyncio.sleep(self._random(address).uniform(0, 25))
        while True:
            request = await self._send("poll", address, "/poll", POLL_PATIENCE_SECONDS)
            if request.status != 200:
                await asyncio.sleep(RETRY_SECONDS)

    async def _listen(self, client: str, address: str, fields: str) -> None:
        chance = self._random(address)
        await asyncio.sleep(chance.uniform(0, 20))
        while True:
            await self._send(client, address, f"/{client}", chance.uniform(10, 60), fields)
            await asyncio.sleep(RETRY_SECONDS)

    async def _scan(self) -> None:
        await self._new_version_answered.wait()
        for number in range(SCANNED_PATHS):
            await self._send("scanner", LONE_ADDRESSES[0], f"/missing-{number}.php")
            await asyncio.sleep(0.1)

    async def _repeat(self) -> None:
        """Begin at the worst moment: a lone job's predecessor gets none of these requests."""
        await self._new_version_answered.wait()
        chance = self._random("repeater")
        while True:
            await self._send("repeater", LONE_ADDRESSES[0], "/broken")
            await asyncio.sleep(chance.uniform(0.4, 0.6))

    async def _send(
        self,
        client: str,
        address: str,
        path: str,
        patience_seconds: float = VISITOR_PATIENCE_SECONDS,
        fields: str = "",
        body: bytes = b"",
    ) -> Request:
        request = Request(client, address, path, time.time())
        self.requests.append(request)
        try:
            async with asyncio.timeout(patience_seconds):
                await self._exchange(request, fields, body)
            request.ending = "complete"
        except TimeoutError:
            request.ending = "left"
        except (OSError, EOFError):
            request.ending = "broken"
        finally:
            request.seconds = time.time() - request.start
        return request

    async def _exchange(self, request: Request, fields: str, body: bytes) -> None:
        reader, writer = await self._edge.connect(request.address)
        try:
            method = "GET"
            if body:
                method = "POST"
                fields += f"Content-Length: {len(body)}\r\n"
            writer.write(f"{method} {request.path} HTTP/1.1\r\nHost: {self._host}\r\n{fields}\r\n".encode() + body)
            status_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().strip().splitlines()
            headers = dict(line.split(": ", 1) for line in lines)
            request.header_seconds = time.time() - request.start
            request.status = int(status_line.split()[1])
            if "x-version" in headers:
                request.version = headers["x-version"]
                request.member = int(headers["x-member"])
            if request.version == "new":
                self._new_version_answered.set()
            if "content-length" in headers:
                await reader.readexactly(int(headers["content-length"]))
                return
            while await reader.read(4096):
                pass
            raise EOFError  # only streams have no length, and the app never ends them
        finally:
            writer.transport.abort()
