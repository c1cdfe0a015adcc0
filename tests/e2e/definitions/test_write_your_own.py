"""A newcomer's first custom kind: write it, run it, change it, break it, fix it and test it."""

from __future__ import annotations

import json
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fleet import COMMAND, Fleet
from tests.support.forks import run_python
from tests.support.waiting import until


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    """A fleet whose processes use its temporary directory as their working directory."""
    with tempfile.TemporaryDirectory(prefix="rm") as name:
        started = Fleet(Path(name))
        started.cwd = Path(name)
        started.environment |= {"XDG_CONFIG_HOME": str(Path(name) / "config")}
        yield started
        started.end()


def definition(fleet: Fleet) -> Path:
    return fleet.directory / ".rm" / "resource-managers" / "note.resource_manager.py"


@pytest.mark.req("T47", "T54")
def test_a_kind_is_written_run_changed_broken_and_fixed(fleet: Fleet) -> None:
    written = fleet.rmctl("init", "resource-manager", "note")
    assert (written.code, written.out.split()) == (
        0, [".rm/resource-managers/note.resource_manager.py", "tests/test_note.py", "note.yaml"],
    )  # fmt: skip
    again = fleet.rmctl("init", "resource-manager", "note")
    assert (again.code, "already exists" in again.err) == (2, True)
    fleet.server()
    second = fleet.rmctl("server")
    assert (second.code, "stop it with `rmctl server stop`, or choose another directory" in second.err) == (5, True)
    applied = fleet.rmctl("apply", "-f", "note.yaml", "--wait", "--timeout", "300s")
    assert (applied.code, (fleet.directory / "one.txt").read_text()) == (0, "hello")
    manifest = fleet.directory / "note.yaml"
    manifest.write_text(manifest.read_text().replace("text: hello", "text: goodbye"))
    assert fleet.rmctl("apply", "-f", "note.yaml", "--wait", "--timeout", "300s").code == 0
    assert (fleet.directory / "one.txt").read_text() == "goodbye"
    (fleet.directory / "one.txt").unlink()
    until(lambda: (fleet.directory / "one.txt").exists() and (fleet.directory / "one.txt").read_text())
    assert (fleet.directory / "one.txt").read_text() == "goodbye"
    original = definition(fleet).read_text()
    definition(fleet).write_text(original.replace("len(text)", "len(txt)"))
    problem = "NameError: name 'txt' is not defined (note.resource_manager.py:"
    until(lambda: problem in fleet.rmctl("why", "note/one").out)
    definition(fleet).write_text(original)
    assert fleet.rmctl("wait", "note/one", "--for=Ready", "--timeout", "300s").code == 0
    deleted = fleet.rmctl("delete", "note/one", "--timeout", "300s")
    assert (deleted.code, (fleet.directory / "one.txt").exists()) == (0, False)


def test_a_misnamed_definition_is_reported_until_it_is_renamed(fleet: Fleet) -> None:
    fleet.rmctl("init", "resource-manager", "note")
    misnamed = definition(fleet).rename(definition(fleet).with_name("note.py"))
    advice = f"{misnamed} is not loaded because of its name; rename it to note.resource_manager.py"
    fleet.server()
    for command in ("apply -f note.yaml", "get notes", "describe note"):
        refused = fleet.rmctl(*command.split())
        assert refused.code == 2
        assert "unknown kind" in refused.err
        assert advice in refused.err
    assert advice in fleet.rmctl("get", "note/one").err  # which may also mean BUNDLE/JOB
    assert advice not in fleet.rmctl("get", "lamps").err
    doctor = fleet.rmctl("doctor", "-o", "json")
    assert doctor.code == 0
    assert {"state": "warn", "what": "definitions", "told": advice} in json.loads(doctor.out)["database"]

    misnamed.rename(definition(fleet))
    assert fleet.rmctl("get", "notes").code == 0
    assert "not loaded" not in fleet.rmctl("doctor").out

    definition(fleet).rename(misnamed)  # the server remembers the kind
    assert advice in fleet.rmctl("apply", "-f", "note.yaml").err


def test_the_generated_test_passes_and_catches_a_bug(fleet: Fleet) -> None:
    fleet.rmctl("init", "resource-manager", "note")
    code = "import sys, pytest; sys.exit(pytest.main(['-q', '-p', 'no:cacheprovider', 'tests']))"
    environment = {**fleet.environment, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    passing = run_python(code, cwd=fleet.directory, env=environment)
    assert passing.returncode == 0, passing.stdout
    path = definition(fleet)
    path.write_text(path.read_text().replace("written.unlink()", "pass"))
    failing = run_python(code, cwd=fleet.directory, env=environment)
    assert "test_a_new_path_removes_the_old_file" in failing.stdout
    assert failing.returncode == 1


def test_a_kind_runs_in_the_dev_terminal_and_then_returns_to_the_server(fleet: Fleet) -> None:
    fleet.rmctl("init", "resource-manager", "note")
    path = definition(fleet)
    seen = "    print('seen by', __import__('os').getpid(), 'HERE' in __import__('os').environ)\n    file, text ="
    path.write_text(path.read_text().replace("    file, text =", seen))
    fleet.server()
    bench = subprocess.Popen(
        [*COMMAND, "server", "--dev", "note"],
        cwd=fleet.directory,
        env={**fleet.environment, "PYTHONUNBUFFERED": "1", "HERE": "alone"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert bench.stdout is not None
    assert bench.stderr is not None
    try:
        opening = bench.stderr.readline()
        assert (
            opening
            == f'reconciling note in project "default" with {path}; press Ctrl-C to hand it back to the server\n'
        )
        second = fleet.rmctl("server", "--dev", "note")
        assert (second.code, f"already has a development session (pid {bench.pid})" in second.err) == (3, True)
        assert fleet.rmctl("apply", "-f", "note.yaml", "--wait", "--timeout", "300s").code == 0
        assert bench.stdout.readline() == f"seen by {bench.pid} False\n"
        assert bench.stdout.readline() == "note/one generation 1: requeued after 0 s\n"
        assert "note/one generation 1: settled\n" in iter(bench.stdout.readline, "")
        bench.send_signal(signal.SIGINT)
        assert bench.wait() == 0
    finally:
        bench.kill()
        bench.communicate()
    manifest = fleet.directory / "note.yaml"
    manifest.write_text(manifest.read_text().replace("text: hello", "text: goodbye"))
    assert fleet.rmctl("apply", "-f", "note.yaml", "--wait", "--timeout", "300s").code == 0
    assert (fleet.directory / "one.txt").read_text() == "goodbye"


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (
            ("server", "--dev", "nothing"),
            "--dev nothing: {directory}/.rm/resource-managers/nothing.resource_manager.py not found",
        ),
        (("init", "resource-manager", "pool"), "the name is reserved"),
        (("init", "resource-manager", "events"), "the name is reserved"),
        (("init", "resource-manager", "No"), "must match [a-z][a-z0-9-]{0,62}"),
    ],
)
def test_an_unknown_reserved_or_invalid_kind_name_is_rejected(
    fleet: Fleet, args: tuple[str, ...], message: str
) -> None:
    rejected = fleet.rmctl(*args)
    assert rejected.code == 2
    assert message.replace("{directory}", str(fleet.directory)) in rejected.err
    assert list(fleet.directory.iterdir()) == []
