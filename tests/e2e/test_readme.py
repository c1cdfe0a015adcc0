"""The README's commands work against the demo, and print what it shows; `./dev golden` updates their output."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.architecture.tree import ROOT
from tests.support.demo import Demo, a_demo, normalized

README = ROOT / "README.md"
BLOCK = re.compile(r"```(?P<language>console|sh|yaml)\n(?P<text>.*?)```", re.DOTALL)
COMMAND = re.compile(r"^\$ (?P<command>.+)\n(?P<output>(?:(?!\$ ).*\n)*)", re.MULTILINE)
READ_ONLY = ("rmctl get ", "rmctl why ", "rmctl describe ")
TIMEOUT_SECONDS = 90
UPDATE_TIMEOUT_SECONDS = 15
POLL_SECONDS = 1
VARYING = (
    (r"(?<=  )(\d+(\.\d+)?(ms|s|m|h))+(?=  |$)", "AGE"),
    (r"(?<=no node in its pool fits) \(×\d+\)$", ""),  # a pending job retries on a timer
    (r"(?<=\S)  +", "  "),  # column widths vary with the ages
)


@pytest.fixture(scope="module")
def demo() -> Iterator[Demo]:
    with a_demo() as started:
        yield started


@pytest.mark.needs("curl")
def test_every_command_does_what_the_readme_shows(demo: Demo, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    update = request.config.getoption("--update-golden")
    introduction, heading, text = README.read_text(encoding="utf-8").partition("## Deploy a service")
    checked = []

    def check_output(shown: re.Match[str]) -> str:
        command, expected = shown["command"], comparable(shown["output"])
        code, output = run(demo, command, expected, UPDATE_TIMEOUT_SECONDS if update else TIMEOUT_SECONDS)
        assert code == 0, f"{command}\n{output}"
        assert update or comparable(output) == expected, command
        checked.append(command)
        return shown[0] if comparable(output) == expected else f"$ {command}\n{output}"

    def follow(block: re.Match[str]) -> str:
        if block["language"] == "console":
            return f"```console\n{COMMAND.sub(check_output, block['text'])}```"
        if block["language"] == "yaml":
            (tmp_path / "shop.yaml").write_text(block["text"], encoding="utf-8")
            return block[0]
        for command in block["text"].splitlines():
            result = demo.shell(f"cd {tmp_path} && {command}")
            assert result.returncode == int(command.partition("# exits ")[2] or 0), f"{command}\n{result.stdout}"
        return block[0]

    current = BLOCK.sub(follow, text)
    if update:
        README.write_text(introduction + heading + current, encoding="utf-8")
    assert checked == re.findall(r"^\$ (.+)", text, re.MULTILINE)
    assert checked


@pytest.mark.needs("nginx", "curl")
def test_the_proxy_example_serves_its_page(demo: Demo) -> None:
    applied = demo.shell("rmctl apply -f examples/13-proxy --wait")
    page = demo.shell("curl -s http://site.localhost:8380")
    demo.shell("rmctl delete bundle/site")
    assert (applied.returncode, page.stdout) == (0, "Hello from rmctl\n"), applied.stdout


def run(demo: Demo, command: str, expected: list[str], timeout_seconds: float) -> tuple[int, str]:
    """Returns the exit code and output. A read-only command is retried until the fleet reaches the expected state."""
    deadline = time.monotonic() + timeout_seconds
    while True:
        result = demo.shell(command)
        if comparable(result.stdout) == expected or not command.startswith(READ_ONLY) or time.monotonic() > deadline:
            return result.returncode, result.stdout
        time.sleep(POLL_SECONDS)


def comparable(output: str) -> list[str]:
    output = normalized(output)
    for pattern, replacement in VARYING:
        output = re.sub(pattern, replacement, output, flags=re.MULTILINE)
    return output.splitlines()
