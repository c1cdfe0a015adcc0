"""`rmctl slurm-bridge`: connects its standard streams to the job's launcher, for an `srun` outside the job.

The caller runs it with `exec`. It passes messages on until the step has its nodes, and then carries all their channels.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

from rmctl.cli.slurm.allocation import SOCKET_VARIABLE
from rmctl.cli.slurm.channel import CHUNK_BYTES, Channel, in_background, write_all
from rmctl.cli.slurm.ranks import is_own_user


def main() -> int:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the last output of a stopped step has yet to pass
    try:
        launcher = connect_to_launcher(os.environ.get(SOCKET_VARIABLE, ""))
    except OSError:
        sys.stderr.write("rmctl: error: the job's launcher is not running\n")
        return 1
    ours, theirs = socket.socketpair()

    def copy_input() -> None:
        with suppress(OSError):
            while chunk := os.read(0, CHUNK_BYTES):
                theirs.sendall(chunk)
            theirs.shutdown(socket.SHUT_WR)

    in_background(copy_input)
    in_background(_serve, Channel(ours), launcher)
    with suppress(OSError):
        while chunk := theirs.recv(CHUNK_BYTES):
            write_all(1, chunk)
    return 0


def connect_to_launcher(name: str) -> Channel:
    """Raises OSError if the job has ended, after which any user can take the socket's name."""
    launcher = Channel(socket.socket(socket.AF_UNIX))
    if launcher.socket.connect_ex(f"\0{name}") or not is_own_user(launcher.socket):
        launcher.close()
        raise ConnectionRefusedError("the job has ended")
    return launcher


def receive_channels(launcher: Channel, nodes: Sequence[int]) -> dict[int, Channel]:
    """Ask the launcher for a channel to each node. That of an unreachable node is closed."""
    launcher.send({"nodes": nodes})
    channels = {}
    for node in nodes:
        descriptors = socket.recv_fds(launcher.socket, 1, 1)[1]
        channels[node] = Channel(socket.socket(fileno=descriptors[0]) if descriptors else socket.socket(socket.AF_UNIX))
    return channels


def _serve(caller: Channel, launcher: Channel) -> None:
    def pass_replies() -> None:
        for reply, _ in launcher:
            caller.send(reply)
            if "gpus" in reply:  # the grant, which descriptors follow
                return
        caller.close()

    in_background(pass_replies)
    with suppress(OSError):
        for request, _ in caller:
            if "nodes" in request:
                multiplex(caller, receive_channels(launcher, request["nodes"]))
                break
            launcher.send(request)
    caller.close()


def multiplex(trunk: Channel, branches: Mapping[int, Channel]) -> None:
    """Carry the branches' messages over the trunk, at whose other end this function runs too, until it closes."""

    def forward(node: int) -> None:
        for frame, data in branches[node]:
            trunk.send({"node": node, "frame": frame}, data)
        trunk.send({"node": node})

    for node in branches:
        in_background(forward, node)
    for request, data in trunk:
        if "frame" in request:
            branches[request["node"]].send(request["frame"], data)
        else:
            branches[request["node"]].close()
    for branch in branches.values():
        branch.close()
