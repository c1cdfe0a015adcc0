"""A pytest plugin that selects the default tests, the remaining tests, or all of them.

CI runs the first two sets. Tests marked `night` belong to neither.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.support.programs import is_available

EXCLUDED = pytest.StashKey[dict[str, int]]()
LISTED = pytest.StashKey[set[Path]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also run slow tests and those that need other programs")
    parser.addoption("--remaining", action="store_true", help="run the tests that CI runs after the default set")
    parser.addoption("--files-from", type=Path, metavar="FILE", help="import only the test files that FILE lists")


def pytest_configure(config: pytest.Config) -> None:
    if listing := config.getoption("--files-from"):
        config.stash[LISTED] = {config.rootpath / line for line in listing.read_text().splitlines()}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Every worker collects all tests, so CI collects once beforehand, and lists the files that a stage needs."""
    is_unlisted = LISTED in config.stash and collection_path not in config.stash[LISTED]
    return True if is_unlisted and collection_path.match("test_*.py") else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Files and tests named on the command line always run."""
    if config.getoption("--all"):
        return
    named = {Path(argument.partition("::")[0]).resolve() for argument in config.args}
    remaining = config.getoption("--remaining")
    selected, deselected = [], []
    for item in items:
        is_selected = bool(_exclusion_reason(item)) == remaining and not item.get_closest_marker("night")
        runs = item.path in named or is_selected
        (selected if runs else deselected).append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)
    if not remaining:
        config.stash[EXCLUDED] = dict(Counter(map(_exclusion_reason, deselected)))
        getattr(config, "workeroutput", {})["left_out"] = config.stash[EXCLUDED]


def _exclusion_reason(item: pytest.Item) -> str | None:
    if item.get_closest_marker("needs"):
        return "needs"
    end_to_end = "e2e" in Path(item.nodeid.partition("::")[0]).parts and not item.get_closest_marker("quick")
    return "slow" if end_to_end or item.get_closest_marker("slow") or item.get_closest_marker("night") else None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    missing = [name for mark in item.iter_markers("needs") for name in mark.args if not is_available(name)]
    if missing:
        pytest.fail(f"this test needs {', '.join(missing)}: run ./dev setup and the tests as root", pytrace=False)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node) -> None:
    """With xdist only the workers collect, and all of them collect the same tests."""
    if left_out := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[EXCLUDED] = left_out


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if left_out := Counter(config.stash.get(EXCLUDED, {})):
        terminalreporter.line(
            f"\nLeft out {left_out.total()} tests: {left_out['slow']} are slow, "
            f"and {left_out['needs']} need programs such as PostgreSQL or Podman.\n"
            "To run them too: sudo ./dev setup && sudo ./dev test --all"
        )
