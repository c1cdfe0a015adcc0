"""Clients on other machines, which know nothing about a server but what its admin has told them."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.cli_runs import CliResult
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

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


def sign_in(laptop: Fleet, consent: Callable[[str], str], *arguments: str) -> CliResult:
    """Run a login, and paste what `consent` returns for its authorization URL. The result omits the prompt."""
    reading, writing = os.pipe()
    log = laptop.directory / "login.log"
    with open(reading) as stdin, open(writing, "w") as keyboard, log.open("w") as errors:  # noqa: PTH123
        process = laptop._spawn(arguments, stdin, errors)
        try:
            prompt = until(log.read_text, lambda text: "paste" in text or process.poll() is not None)
            if url := re.search(r"^  (http\S+)$", prompt, re.MULTILINE):
                print(consent(url[1]), file=keyboard, flush=True)
            else:
                assert process.poll() is not None, prompt
            with process.stdout:
                out = process.stdout.read()
            return CliResult(process.wait(), out, log.read_text().removeprefix(prompt if url else ""))
        finally:
            process.kill()
