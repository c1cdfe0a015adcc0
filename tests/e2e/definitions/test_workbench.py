"""Developing a definition in a terminal: which reconciles run there, and which environment they see."""

from __future__ import annotations

import os
import re
import shutil
import socket
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from rmctl.api.http.explain.why import build_report
from rmctl.controllers.definitions.ipc.runner_process import RunnerLimits
from rmctl.controllers.definitions.runner.dev_session import serve
from rmctl.controllers.definitions.runner_pool import DevSessionRejected
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.canonical_json import Document
from rmctl.resources.kind import Unresolved
from rmctl.resources.names import Ref
from rmctl.resources.seals import without_seals
from tests.support.definition_host import HostHarness, a_host_harness
from tests.support.waiting import until


@pytest.fixture
def directory() -> Iterator[Path]:
    """A short path, because Unix socket paths are limited to 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="rm") as name:
        yield Path(name)


class Bench:
    """The developer's terminal, run in a thread. Records each reconcile's (project, key) and its environment."""

    def __init__(self, directory: Path, file: Path) -> None:
        self.file = file
        self.socket = directory / "bench.sock"
        self.reconciled: list[tuple[str, str]] = []
        self.environment: Mapping[str, str] = {}
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(self.socket))
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def end(self) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        self.socket.unlink(missing_ok=True)

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                serve(
                    self._listener.accept()[0], self.file, Threads(), self._record_reconcile, self._record_environment
                )

    def _record_environment(self, environment: Mapping[str, str]) -> None:
        self.environment = environment

    def _record_reconcile(self, message: Document, _response: Document) -> None:
        if message["do"] == "reconcile":
            metadata = message["resource"]["metadata"]
            self.reconciled.append((metadata["project"], metadata["key"]))


@contextmanager
def a_bench(directory: Path, file: Path) -> Iterator[Bench]:
    bench = Bench(directory, file)
    try:
        yield bench
    finally:
        bench.end()


def own_file(harness: HostHarness, project: Path) -> Path:
    """Copies the user's `gadget` definition into a project."""
    copy = project / ".rm" / "resource-managers" / "gadget.resource_manager.py"
    copy.parent.mkdir(parents=True)
    return Path(shutil.copy(harness.put("gadget"), copy))


@pytest.mark.req("T54", "T14")
def test_a_terminal_takes_over_a_kind_for_one_project_and_only_with_its_file(directory: Path) -> None:
    acme = directory / "acme"
    with (
        a_host_harness(directory, projects={"acme": acme}) as harness,
        a_bench(directory, own_file(harness, acme)) as bench,
    ):
        harness.host.attach_dev_session(Ref("gadget", "", "acme"), bench.file, bench.socket)
        refs = [harness.create("gadget", name, project=project) for name, project in (("a", "acme"), ("d", "default"))]
        assert harness.run(limit=2) == 2
        assert [harness.ready(ref) for ref in refs] == ["True/Fine"] * 2
        assert bench.reconciled == [("acme", "a")]
        with pytest.raises(DevSessionRejected, match=f'gadget in project "default" is defined by {harness.files}'):
            harness.host.attach_dev_session(Ref("gadget", "", "default"), bench.file, bench.socket)


def test_a_paused_terminal_does_not_block_validation_and_why_names_it(directory: Path) -> None:
    with a_host_harness(directory) as harness, socket.socket(socket.AF_UNIX) as paused:
        paused.bind(str(directory / "paused.sock"))
        paused.listen()
        file, ref = harness.put("gadget"), harness.create("gadget", "g")
        harness.host.attach_dev_session(ref, file, directory / "paused.sock")
        assert "schemas" in harness.host.definitions.query(ref, harness.host.definitions.find(ref), {"do": "schema"})
        with pytest.raises(Unresolved) as unresolved:
            harness.host.definitions.propose(ref, {"size": 2})
        unresolved.value.resolve()
        assert harness.host.definitions.propose(ref, {"size": 2}) == {"pid": 0, "size": 0}
        harness.host.reconciler.start()
        until(lambda: harness.events(ref))
        with harness.store.read() as tx:
            assert f"sent to the --dev terminal (pid {os.getpid()})" in str(build_report(tx, harness.get(ref)).sections)


def test_a_terminal_validates_specs_if_only_it_can_load_the_file(directory: Path) -> None:
    with a_host_harness(directory) as harness:
        ref, file = Ref("gadget", "", "default"), harness.put("gadget", head='assert "pytest" in sys.modules')
        with a_bench(directory, file) as bench:
            harness.host.attach_dev_session(ref, file, bench.socket)
            assert harness.host.shapes.find_shape(ref).digest


@pytest.mark.req("T54")
def test_a_second_terminal_is_rejected_until_the_first_exits(directory: Path) -> None:
    with a_host_harness(directory) as harness:
        ref, file = Ref("gadget", "", "default"), harness.put("gadget")
        with a_bench(directory, file) as bench:
            harness.host.attach_dev_session(ref, file, bench.socket)
            expected = f'{file} already has a development session (pid {os.getpid()}) for project "default"'
            with pytest.raises(DevSessionRejected, match=re.escape(expected)):
                harness.host.attach_dev_session(ref, file, directory / "other.sock")
        harness.host.attach_dev_session(ref, file, directory / "other.sock")


@pytest.mark.req("T57", "S19")
def test_a_terminal_gets_the_runner_environment_and_its_secrets_are_redacted(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("THE_TOKEN", "sentinel-credential")
    monkeypatch.setenv("ANOTHER", "only for the server")
    body = """
    return ctx.settled(conditions=[condition_true("Ready", "Fine", os.environ["THE_TOKEN"])])
    """
    with a_host_harness(directory, limits=RunnerLimits(pass_on=("THE_TOKEN",))) as harness:
        file = harness.put("gadget", body)
        with a_bench(directory, file) as bench:
            harness.host.attach_dev_session(Ref("gadget", "", "default"), file, bench.socket)
            ref = harness.create("gadget", "g")
            harness.run()
            assert [without_seals(condition.message) for condition in harness.get(ref).status.conditions] == ["***"]
            assert (bench.environment["THE_TOKEN"], "PATH" in bench.environment, "ANOTHER" in bench.environment) == (
                "sentinel-credential", True, False,
            )  # fmt: skip
