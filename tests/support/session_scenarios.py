"""Scenarios for `rmctl run -i`, `-t` and `port-forward` that hold for both processes and containers.

`where` holds the options of `run` that select one or the other.
"""

from __future__ import annotations

import json
import re
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from tests.support.fleet import Fleet
from tests.support.job_streams import Piped, Terminal, find_processes, start_client
from tests.support.waiting import TIMEOUT_SECONDS, until


def status_of(fleet: Fleet, bundle: str) -> dict[str, Any]:
    result = fleet.rmctl("get", f"job/{bundle}/primary/run", "-o", "json")
    return json.loads(result.out)["status"] if result.code == 0 else {}


def await_last_exit(fleet: Fleet, bundle: str) -> dict[str, Any]:
    status = until(lambda: status_of(fleet, bundle), lambda status: status.get("phase") in ("completed", "dropped"))
    return status["lastExit"]


def check_pipe(fleet: Fleet, *where: str) -> None:
    script = 'cat; echo "${WORD}" >&2; exit 3'
    result = fleet.rmctl("run", "-i", "--name=pipe", "--env=WORD=b", *where, "--", "sh", "-c", script, stdin="a\n")
    assert (result.code, result.out, result.err) == (3, "a\n", "b\n")
    last = status_of(fleet, "pipe")["lastExit"]
    assert (last["cause"], last["code"], last.get("signal"), last["reason"]) == ("exited", 3, None, "")
    assert fleet.rmctl("logs", "pipe").out == ""


def check_killed_client(fleet: Fleet, *where: str) -> None:
    """With a GPU in `where`, the last command can start only if the shell's job has freed it."""
    with Terminal(fleet, "run", "-it", "--name=orphan", *where, "--", "sh") as terminal:
        terminal.type("stty size; sleep 7301 & sleep 7302\n")
        terminal.expect("24 80")
        until(lambda: find_processes("7302"))
        assert fleet.rmctl("exec", "orphan/run", "--", "true").code == 0  # another stream does not end the job
        assert status_of(fleet, "orphan")["phase"] == "running"
    assert await_last_exit(fleet, "orphan")["reason"] == "its client disconnected"
    assert find_processes("7301") + find_processes("7302") == []
    assert fleet.rmctl("run", "-i", "--name=next", *where, "--", "true").code == 0
    assert status_of(fleet, "next")["phase"] == "completed"


def check_agent_restart(fleet: Fleet, node: str, flags: Sequence[str], *where: str) -> None:
    script = "echo begun; sleep 7303"
    with start_client(fleet, "run", "-i", "--name=cut", *where, "--", "sh", "-c", script) as client:
        assert client.stdout.readline() == b"begun\n"
        fleet.agents[node].popen.kill()
        fleet.agents[node].popen.wait()
        code, out, err = client.finish()
    assert (code != 0, out, err.count("error:")) == (True, b"", 1)
    fleet.agents[node] = fleet.restart_agent(node, *flags)
    last = await_last_exit(fleet, "cut")
    assert (last["reason"], last["attempt"]) == ("the agent restarted while its client was attached", 1)
    assert find_processes("7303") == []


def check_drain(fleet: Fleet, node: str, *where: str) -> None:
    with start_client(fleet, "run", "-i", "--name=drained", *where, "--", "cat") as client:
        assert echo(client, b"before\n") == b"before\n"
        assert fleet.rmctl("drain", node, "--timeout=1s").code == 8
        assert echo(client, b"during\n") == b"during\n"
        assert fleet.rmctl("evict", node, "--yes", "--reason=test").code == 0
        code, _, err = client.finish()
    assert (code, "evicted before it finished and will not be retried" in err) == (8, True), err
    assert fleet.rmctl("uncordon", node).code == 0


def echo(client: Piped, line: bytes) -> bytes:
    client.stdin.write(line)
    return client.stdout.readline()


@contextmanager
def forwarded(fleet: Fleet, job: str, port: int, **env: str) -> Iterator[tuple[Piped, int]]:
    """Yield the running `port-forward`, and its local port."""
    with start_client(fleet, "port-forward", job, f":{port}", **env) as client:
        yield client, local_port(client.stdout.readline() or client.stderr.read())


def local_port(line: bytes) -> int:
    match = re.match(rb"Forwarding 127\.0\.0\.1:(\d+) to port", line)
    assert match, line
    return int(match[1])


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)


def exchange(port: int, data: bytes) -> bytes | None:
    """Send the data, half-close, and return the response, or None if the connection is reset."""
    try:
        with connect(port) as connection:
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            return b"".join(iter(lambda: connection.recv(65536), b""))
    except TimeoutError:
        raise
    except OSError:
        return None


def check_resets(port: int, count: int) -> None:
    """`port` leads to an echo server. With more resets than a caller may have streams, a leak would be noticed."""
    until(lambda: exchange(port, b"first") == b"first")
    for _ in range(count):
        with connect(port) as connection:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert exchange(port, b"last") == b"last"
