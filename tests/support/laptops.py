"""Clients on other machines, which know nothing about a server but what its admin has told them."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.fleet import Fleet, a_fleet

TLS = ("--http", "https://127.0.0.1:0")


@contextmanager
def a_laptop() -> Iterator[Fleet]:
    with a_fleet() as laptop:
        for name in ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER", "SSH_CONNECTION"):
            laptop.environment.pop(name, None)
        yield laptop


def login_line(fleet: Fleet) -> list[str]:
    """Return the arguments of the command that `config users` shows: login ADDRESS --pin DIGEST."""
    shown = fleet.rmctl("config", "users").err
    match = re.search(r"rmctl (login \S+ --pin sha256:[0-9a-f]{64})$", shown, re.MULTILINE)
    assert match, shown
    return match[1].split()


def saved_contexts(laptop: Fleet) -> dict[str, Any]:
    path = laptop.directory / "none.toml"
    return tomllib.loads(path.read_text())["contexts"] if path.exists() else {}
