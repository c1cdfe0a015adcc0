"""What every test may ask for: the backend of async tests, and golden files."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import settings

from tests.support.sampling import PART, WHOLE, turn

settings.register_profile("rmctl", deadline=None)
settings.load_profile("rmctl")
os.environ["DOCKER_HOST"] = "none"  # agents use a container engine only if a test has started one for them
signal.signal(signal.SIGINT, signal.default_int_handler)  # in the background of a shell, children would ignore it
GOLDEN = Path(__file__).parent / "golden"
END_TO_END = Path(__file__).parent / "e2e"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-golden", action="store_true", help="accept what tests print as the new golden files")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """A run takes a third of the modules that start real processes, and one of the long cases that resemble each other.

    Modules and cases that the command line names are run.
    """
    if WHOLE or any(word.partition("::")[0].endswith(".py") for word in config.args):
        return
    groups: dict[str, list[pytest.Item]] = {}
    for item in items:
        mark = item.get_closest_marker("one_of")
        if mark is not None:
            groups.setdefault(mark.args[0], []).append(item)
    left = {one for group in groups.values() for one in group if one is not group[turn() // PART % len(group)]}
    modules = sorted({item.path for item in items if END_TO_END in item.path.parents})
    later = {path for number, path in enumerate(modules) if (number - turn()) % PART}
    left |= {item for item in items if item.path in later}
    if left:
        items[:] = [item for item in items if item not in left]
        config.hook.pytest_deselected(items=list(left))


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def golden(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    """`golden("placement/no-fit.txt", text)`: the text is what that file below tests/golden holds."""
    update = request.config.getoption("--update-golden")

    def compare(name: str, text: str) -> None:
        path = GOLDEN / name
        if update:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        assert path.exists(), f"no golden file {name}: ./dev golden writes it"
        assert text == path.read_text(encoding="utf-8")

    return compare
