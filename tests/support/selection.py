"""A pytest plugin that selects the default tests, the remaining tests, or all of them.

CI runs the first two sets. Tests marked `night` belong to neither.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.programs import is_available

DEFAULT_LIST = Path("tests/default.txt")
DEFAULT = pytest.StashKey[list[str]]()
IMPORTED = pytest.StashKey[set[Path]]()
LEFT_OUT = pytest.StashKey[int]()
OPT_IN_MARKERS = ("slow", "needs", "night")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also run slow tests and those that need other programs")
    parser.addoption("--remaining", action="store_true", help="run the tests that CI runs after the default set")
    parser.addoption("--files-from", type=Path, metavar="FILE", help="import only the test files that FILE lists")


def pytest_configure(config: pytest.Config) -> None:
    """Every worker collects all tests, which takes longer than most of them. So import only the files that count."""
    lines = (config.rootpath / DEFAULT_LIST).read_text(encoding="utf-8").splitlines()
    config.stash[DEFAULT] = [line for line in lines if line and not line.startswith("#")]
    if listing := config.getoption("--files-from"):
        config.stash[IMPORTED] = {config.rootpath / line for line in listing.read_text().splitlines()}
    elif _is_default_run(config):
        paths = [config.rootpath / entry.partition("::")[0] for entry in config.stash[DEFAULT]]
        config.stash[IMPORTED] = {file for path in paths for file in _list_files(path)}


def _is_default_run(config: pytest.Config) -> bool:
    return not (_has_paths(config) or config.getoption("--all") or config.getoption("--remaining"))


def _has_paths(config: pytest.Config) -> bool:
    return config.args_source is pytest.Config.ArgsSource.ARGS


def _list_files(path: Path) -> list[Path]:
    return list(path.rglob("test_*.py")) if path.is_dir() else [path]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_unlisted = IMPORTED in config.stash and collection_path not in config.stash[IMPORTED]
    return True if is_unlisted and collection_path.match("test_*.py") else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Files and tests named on the command line always run."""
    if config.getoption("--all"):
        return
    if config.getoption("--collect-only") and not _has_paths(config):
        _check_entries(config.stash[DEFAULT], items)
    named = {Path(argument.partition("::")[0]).resolve() for argument in config.args}
    selected, deselected = [], []
    for item in items:
        (selected if item.path in named or _is_selected(item) else deselected).append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)
    config.stash[LEFT_OUT] = len(deselected)
    getattr(config, "workeroutput", {})["left_out"] = len(deselected)


def _check_entries(entries: list[str], items: list[pytest.Item]) -> None:
    """A renamed test must not drop out of the default set unnoticed. CI begins by collecting all tests."""
    for entry in entries:
        if not any(_matches(item, entry) for item in items):
            raise pytest.UsageError(f"{DEFAULT_LIST}: {entry} matches no test")


def _is_selected(item: pytest.Item) -> bool:
    if item.config.getoption("--remaining"):
        return not _is_default(item) and not item.get_closest_marker("night")
    return _is_default(item) or (_has_paths(item.config) and not _is_opt_in(item))


def _is_default(item: pytest.Item) -> bool:
    """A slow test is included only if the list names the test itself."""
    entries = [entry for entry in item.config.stash[DEFAULT] if _matches(item, entry)]
    if item.get_closest_marker("needs"):
        return False
    return any("::" in entry or not _is_opt_in(item) for entry in entries)


def _matches(item: pytest.Item, entry: str) -> bool:
    return item.nodeid == entry or item.nodeid.startswith((f"{entry}/", f"{entry}::", f"{entry}["))


def _is_opt_in(item: pytest.Item) -> bool:
    return any(item.get_closest_marker(name) for name in OPT_IN_MARKERS)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    missing = [name for mark in item.iter_markers("needs") for name in mark.args if not is_available(name)]
    if missing:
        pytest.fail(f"this test needs {', '.join(missing)}: run ./dev setup and the tests as root", pytrace=False)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node) -> None:
    """With xdist only the workers collect, and all of them collect the same tests."""
    if left_out := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[LEFT_OUT] = left_out


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if _is_default_run(config):
        files = len(_list_files(config.rootpath / "tests"))
        terminalreporter.line(
            f"\nThis was the default set, which {DEFAULT_LIST} lists. It left out "
            f"{files - len(config.stash[IMPORTED])} of {files} test files: most edge cases,\n"
            "slow scenarios, and everything that needs root or programs such as PostgreSQL or Podman.\n"
            "To run a directory or a file:  ./dev test tests/unit/agent\n"
            "To run the rest of CI's tests: sudo ./dev setup && sudo ./dev test --remaining"
        )
    elif (left_out := config.stash.get(LEFT_OUT, 0)) and not config.getoption("--remaining"):
        terminalreporter.line(
            f"\nLeft out {left_out} tests that are slow, or need programs such as PostgreSQL or Podman.\n"
            "To run them too, add --all. `sudo ./dev setup` installs the programs."
        )
