"""Connects a stream to a TCP port of a job."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress

import anyio

from rmctl.agent.containers.engine import EngineError
from rmctl.agent.containers.ports import find_port_addresses
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.start_request import LOOPBACK
from rmctl.agent.streams.stream import Stream
from rmctl.agent.tasks import wait_in_thread
from rmctl.resources.network_identity import network_identity
from rmctl.resources.streams import Connect, StreamError

CONNECT_TIMEOUT_SECONDS = 5.0
CHUNK_BYTES = 256 * 1024
Address = tuple[str, int]


async def connect(stream: Stream, request: Connect) -> None:
    """Relay both directions until each has ended. A broken stream resets the connection, so it cannot pass for EOF."""
    instance = stream.running()
    addresses = await _find_addresses(instance, request.port)
    if request.check:
        return await stream.send(network_identity() if (LOOPBACK, request.port) in addresses else b"")
    with await wait_in_thread(_dial, addresses, request.port, bool(instance.request.image)) as connection:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(_relay_input, stream, connection)
            await _relay_output(stream, connection, request.port)
        return connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 0, 0))


async def _find_addresses(instance: JobInstance, port: int) -> tuple[Address, ...]:
    node_address, name = instance.target.address, instance.request.instance
    if instance.engine is None:
        return tuple((host, port) for host in dict.fromkeys((LOOPBACK, "::1", node_address)))
    await instance.await_container()
    try:
        addresses = await instance.engine.call(lambda engine: find_port_addresses(engine, name, port, node_address))
    except (EngineError, OSError) as error:
        raise StreamError(502, "BadGateway", f"cannot find the container's address: {error}") from None
    if not addresses:
        hint = f"with a rootless engine, add 127.0.0.1:{port}:{port}/tcp to the job's requiredHostPorts"
        raise StreamError(409, "Conflict", f"the agent has no route to port {port} of the container", hint=hint)
    return addresses


def _dial(addresses: tuple[Address, ...], port: int, in_container: bool) -> socket.socket:
    errors = []
    for address in addresses:
        try:
            return socket.create_connection(address, CONNECT_TIMEOUT_SECONDS)
        except OSError as error:
            errors.append(error)
    is_refused = in_container and isinstance(errors[0], ConnectionRefusedError)
    hint = "in a container, the program must listen on 0.0.0.0, not on 127.0.0.1" if is_refused else ""
    reason = errors[0].strerror or errors[0]
    raise StreamError(502, "BadGateway", f"cannot connect to port {port} of the job: {reason}", hint=hint)


async def _relay_input(stream: Stream, connection: socket.socket) -> None:
    with suppress(OSError):  # the job has closed the connection, but its response may still be unread
        while data := await stream.receive():
            await asyncio.get_running_loop().sock_sendall(connection, data)
        connection.shutdown(socket.SHUT_WR)


async def _relay_output(stream: Stream, connection: socket.socket, port: int) -> None:
    while True:
        try:
            data = await asyncio.get_running_loop().sock_recv(connection, CHUNK_BYTES)
        except OSError as error:
            raise StreamError(502, "BadGateway", f"lost the connection to port {port}: {error.strerror}") from None
        if not data:
            return await stream.close_output()
        await stream.send(data)
