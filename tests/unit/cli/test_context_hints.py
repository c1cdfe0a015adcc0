"""The hint for a context whose server does not answer."""

from __future__ import annotations

import socket
import tempfile
import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest

from rmctl.cli.main import main

HINT = (
    'hint: context "prod" points to this address; check that its server and any tunnel to it are running, '
    "or see `rmctl config contexts` for the others\n"
)


@pytest.fixture(autouse=True)
def own_contexts(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("RMCTL_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.delenv("RMCTL_SERVER", raising=False)


@pytest.fixture
def port() -> Iterator[socket.socket]:
    """A loopback port that refuses connections until the test listens on it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound


def fail(capsys: pytest.CaptureFixture[str], address: str, *command: str) -> str:
    assert main(["config", "add", "prod", "--address", address]) == 0
    assert main(list(command or ("get", "pools"))) == 4
    return capsys.readouterr().err


@pytest.mark.parametrize("command", [("get", "pools"), ("--context", "prod", "why", "pool/default")])
def test_a_closed_tunnel_is_no_reason_to_start_a_server(port, capsys, command) -> None:
    address = f"https://127.0.0.1:{port.getsockname()[1]}"
    error = f"rmctl: error: cannot reach the server at {address}: connection refused\n"
    assert fail(capsys, address, *command) == error + HINT


@pytest.mark.parametrize("scheme", ["https", "http"])
def test_a_tunnel_without_a_server_behind_it_closes_each_connection(port, capsys, scheme) -> None:
    def close_each() -> None:
        with suppress(OSError):
            while True:
                with port.accept()[0] as connection:
                    connection.recv(65536)

    port.listen()
    threading.Thread(target=close_each, daemon=True).start()
    address = f"{scheme}://127.0.0.1:{port.getsockname()[1]}"
    error, hint = fail(capsys, address).splitlines(keepends=True)
    port.shutdown(socket.SHUT_RDWR)
    assert address in error
    assert "closed" in error
    assert hint == HINT


def test_a_tunnel_leaves_its_socket_behind(capsys) -> None:
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, socket.socket(socket.AF_UNIX) as abandoned:
        assert fail(capsys, f"unix:{directory}/prod.sock").endswith(HINT)
        abandoned.bind(f"{directory}/prod.sock")
        assert fail(capsys, f"unix:{directory}/prod.sock").endswith(HINT)


@pytest.mark.parametrize("flags", [(), ("--context", "prod")])
def test_the_context_is_not_blamed_for_another_address(tmp_path, capsys, flags) -> None:
    error = fail(capsys, f"unix:{tmp_path}/a.sock", *flags, "--server", f"unix:{tmp_path}/b.sock", "get", "pools")
    assert "hint: start a server with" in error
