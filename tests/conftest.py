"""Settings and fixtures shared by all tests."""

from __future__ import annotations

import atexit
import gc
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import structlog
from hypothesis import settings
from hypothesis.internal.conjecture import providers
from structlog.dev import ConsoleRenderer, plain_traceback

from rmctl.resources import registry
from rmctl.store.db.schema import Schema
from tests.support import schema_template
from tests.support.fake_environment import FakeClock
from tests.support.sampling import WHOLE

if TYPE_CHECKING:
    from tests.support.cloud_stage import Clouds

pytest_plugins = ["tests.support.selection", "tests.support.timings"]
settings.register_profile("rmctl", deadline=None, derandomize=not WHOLE)
settings.load_profile("rmctl")
if not WHOLE:
    # Hypothesis draws constants from all imported source files, so any commit could change a test's examples.
    pytest.MonkeyPatch().setattr(providers, "_get_local_constants", lambda: providers._local_constants)
# structlog's default renders every logged exception with rich, which takes up to two seconds.
structlog.configure([*structlog.get_config()["processors"][:-1], ConsoleRenderer(exception_formatter=plain_traceback)])
# At DEBUG, every reconcile would render a line. A test that reads those lines uses the fixture `debug_logging`.
structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.INFO))
os.environ["OPENBLAS_NUM_THREADS"] = "1"  # its idle threads spin in every process that imports numpy
os.environ |= {"GOGC": "400", "GOMAXPROCS": "1"}  # halves the CPU time of short-lived Go programs, such as kubectl
os.environ["DOCKER_HOST"] = "none"  # agents use a container engine only if a test has started one for them
# `--metadata ec2` must never reach the real service. Unless a test starts its own, this port refuses the connection.
NO_METADATA_SERVICE = socket.socket()
NO_METADATA_SERVICE.bind(("127.0.0.1", 0))
atexit.register(NO_METADATA_SERVICE.close)
os.environ["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = f"http://127.0.0.1:{NO_METADATA_SERVICE.getsockname()[1]}"
signal.signal(signal.SIGINT, signal.default_int_handler)  # children of a background shell job would ignore SIGINT
GOLDEN = Path(__file__).parent / "golden"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-golden", action="store_true", help="overwrite the golden files with the actual output")


def pytest_collection() -> None:
    """Almost everything allocated during collection lives until exit, so garbage collection would be wasted."""
    gc.disable()


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(20_000)
    gc.enable()


def pytest_sessionfinish() -> None:
    """A worker that takes ten seconds to exit is killed, and its remaining exit handlers never run."""
    if postgres := sys.modules.get("tests.support.postgres"):
        postgres.close_shared()


@pytest.fixture(scope="session", autouse=True)
def _schema_from_a_template() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(Schema, "create", schema_template.create)
        yield


def _restore_custom_kinds() -> Iterator[None]:
    """The kind registry is global, and tests and module-scoped fixtures may add to it."""
    before = [(table, dict(table)) for table in (registry.BY_NAME, registry.BY_PLURAL)]
    yield
    for table, entries in before:
        for name in table.keys() - entries.keys():
            del table[name]
        table.update(entries)


_kinds_of_a_module = pytest.fixture(_restore_custom_kinds, scope="module", autouse=True, name="_kinds_of_a_module")
_kinds_of_a_test = pytest.fixture(_restore_custom_kinds, autouse=True, name="_kinds_of_a_test")


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture(scope="module")
def clouds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Clouds]:
    """The mock EC2 and OCI servers, and their SDK clients."""
    from tests.support.cloud_stage import clouds_in  # takes seconds to import

    with clouds_in(tmp_path_factory.mktemp("clouds")) as instance:
        yield instance


@pytest.fixture
def debug_logging() -> Iterator[None]:
    before = structlog.get_config()["wrapper_class"]
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.DEBUG))
    yield
    structlog.configure(wrapper_class=before)


@pytest.fixture
def golden(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    """`golden("placement/no-fit.txt", text)` asserts that `text` matches that file under tests/golden."""
    update = request.config.getoption("--update-golden")

    def compare(name: str, text: str) -> None:
        path = GOLDEN / name
        if update:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        assert path.exists(), f"golden file {name} not found: run `./dev update golden` to create it"
        assert text == path.read_text(encoding="utf-8")

    return compare
