"""The channel between the server and its child processes, including a peer that stops reading."""

from __future__ import annotations

import socket

import pytest

from rmctl.controllers.definitions.ipc.channel import MessageChannel, SendTimeout


def test_send_times_out_if_the_peer_does_not_read() -> None:
    mine, theirs = socket.socketpair()
    with mine, theirs, pytest.raises(SendTimeout):
        MessageChannel(mine, send_timeout=0.05).send({"text": "x" * 4_000_000})


def test_large_message_is_received_intact() -> None:
    mine, theirs = socket.socketpair()
    with mine, theirs:
        MessageChannel(mine, send_timeout=30).send({"text": "x" * 10_000})
        assert MessageChannel(theirs).receive() == {"text": "x" * 10_000}
