"""A server and two nodes that run every site, one of which is the edge, in network namespaces of their own."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from subprocess import PIPE
from typing import Any

from tests.support.cli_runs import CliResult
from tests.support.forks import forking_command
from tests.support.lan import PATH, SUBNET, Lan, a_lan

VISITOR_ADDRESSES = [f"{SUBNET}.{number}" for number in range(100, 200)]
LONE_ADDRESSES = [f"{SUBNET}.{number}" for number in range(200, 208)]
"""For the clients that keep their address, such as the long-polling ones."""
NODE = "a"
API_TIMEOUT_SECONDS = 60
MAX_LINE_BYTES = 1024 * 1024
# The agent allows a check ten seconds, so the rest of the delay is in the reload. HAProxy reloads by executing its
# argv[0], and then does so once more to become an idle master. A shell would reap the old workers.
SLOW_HAPROXY = """\
#!{python} -IS
import os, sys, time
if os.path.exists({switch!r}):
    if "-c" in sys.argv:
        time.sleep(8)
    elif "HAPROXY_MWORKER_REEXEC" in os.environ and "HAPROXY_MWORKER_WAIT_ONLY" not in os.environ:
        time.sleep(12)
os.execv({haproxy!r}, sys.argv)
"""


class Edge:
    def __init__(self, lan: Lan, command: Sequence[str], *, is_slow: bool) -> None:
        self.directory = lan.directory
        self._lan = lan
        self._command = command
        self._slow_switch = lan.directory / "slow"
        if is_slow:
            self._wrap_haproxy()
        lan.hub.run(";".join(f"ip addr add {ip}/24 dev lan" for ip in VISITOR_ADDRESSES + LONE_ADDRESSES))
        self._ip = lan.join(NODE, "edge=yes").ip
        lan.join("b")
        lan.apply("edge", "edge", {"nodes": "edge=yes"})

    def _wrap_haproxy(self) -> None:
        wrapper = self.directory / "bin/haproxy"
        wrapper.parent.mkdir()
        haproxy = shutil.which("haproxy", path=PATH)
        wrapper.write_text(SLOW_HAPROXY.format(python=sys.executable, switch=str(self._slow_switch), haproxy=haproxy))
        wrapper.chmod(0o755)
        self._lan.environment["PATH"] = f"{wrapper.parent}:{PATH}"

    def slow_down(self) -> None:
        """Make each further reload take 20 seconds."""
        self._slow_switch.touch()

    async def rmctl(self, *args: str, stdin: str = "") -> CliResult:
        process = await asyncio.create_subprocess_exec(
            *self._command, *args, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=self._lan.environment
        )
        try:
            out, err = await process.communicate(stdin.encode())
        finally:
            if process.returncode is None:
                process.terminate()
        return CliResult(process.returncode, out.decode(), err.decode())

    async def get(self, path: str) -> Any:
        async with asyncio.timeout(API_TIMEOUT_SECONDS), self._request(path) as body:
            return json.loads(await body.read())

    async def watch_bundle(self, name: str) -> AsyncIterator[Any]:
        async with self._request(f"bundles?watch=1&fieldSelector=metadata.name={name}") as body:
            async for line in body:
                if line.strip() and (event := json.loads(line))["type"] in ("ADDED", "MODIFIED"):
                    yield event["object"]

    @asynccontextmanager
    async def _request(self, path: str) -> AsyncIterator[asyncio.StreamReader]:
        """With HTTP/1.0, the body is not chunked, and ends with the connection."""
        reader, writer = await asyncio.open_unix_connection(self.directory / "rmctl.sock", limit=MAX_LINE_BYTES)
        with closing(writer):
            writer.write(f"GET /apis/rmctl/v1/namespaces/default/{path} HTTP/1.0\r\nHost: rmctl\r\n\r\n".encode())
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.split()[1] == b"200", head
            yield reader

    async def connect(self, source_ip: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        stream = self._lan.socket()
        try:
            stream.setblocking(False)
            stream.bind((source_ip, 0))
            await asyncio.get_running_loop().sock_connect(stream, (self._ip, 80))
        except BaseException:
            stream.close()
            raise
        return await asyncio.open_connection(sock=stream)

    def read_request_log(self, route_uid: str) -> bytes:
        files = sorted((self.directory / "agents" / NODE / "logs").rglob("*.log"))
        lines = (line for file in files for line in file.read_bytes().splitlines(keepends=True))
        return b"".join(line for line in lines if f" {route_uid} ".encode() in line)


@contextmanager
def an_edge(*, is_slow: bool) -> Iterator[Edge]:
    """Clients are forked, because their imports would otherwise be most of the suite's CPU time."""
    with a_lan() as lan, forking_command(lan.directory / "fork.sock") as command:
        yield Edge(lan, command, is_slow=is_slow)
