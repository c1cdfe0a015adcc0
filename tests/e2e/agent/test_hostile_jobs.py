"""Job specs and output that could harm the node or the user's terminal."""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.fleet import COMMAND, Fleet, a_fleet

OWN_COLOURS = re.compile(rb"\x1b\[(0|2|31|32|33)m")
HOSTILE = "\x1b[2J\x1b[31mX\x1b]0;title\x07\u202egnp.exe\r\x9b5n"


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as instance:
        instance.server()
        instance.agent("mybox", "--capacity", "8")
        assert instance.rmctl("wait", "node/mybox").code == 0
        yield instance


def a_document(name: str, *, annotations: dict[str, str] | None = None, **job: Any) -> dict[str, Any]:
    """Return a single-job bundle manifest."""
    requirements = {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare"}
    return {
        "apiVersion": "rmctl/v1",
        "kind": "bundle",
        "metadata": {"name": name, "annotations": annotations or {}},
        "spec": {"pool": "default", "jobs": [{"jobName": "main", "requirements": requirements, **job}]},
    }


def apply(fleet: Fleet, name: str, **fields: Any) -> str:
    """Apply a single-job bundle and return the job's name."""
    result = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(a_document(name, **fields)))
    assert result.code == 0, result.err
    job = f"job/{name}/primary/main"
    fleet.await_creation(job)
    return job


@pytest.mark.req("B53")
def test_command_arguments_are_not_interpreted_by_a_shell(fleet: Fleet) -> None:
    job = apply(fleet, "literal", command=["echo", "$(id)", ";id", "`id`", "$HOME", "*"])
    assert fleet.rmctl("wait", job).code == 0
    assert fleet.rmctl("logs", "literal/main").out == "$(id) ;id `id` $HOME *\n"


@pytest.mark.req("B62")
def test_a_job_cannot_run_as_another_user(fleet: Fleet) -> None:
    result = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(a_document("root", command=["id"], runAs="root")))
    assert (result.code, "runAs: jobs run as the agent's user" in result.err) == (2, True)
    assert fleet.rmctl("get", "bundle/root").code == 3


@pytest.mark.req("B55", "S13")
def test_arguments_over_the_kernel_limit_fail_the_job_without_a_retry(fleet: Fleet) -> None:
    """Each field is within its limit, but the expanded argument is not."""
    job = apply(fleet, "huge", command=["echo", "${param.x}${param.x}"], parameters={"x": "y" * 100_000})
    waited = fleet.rmctl("wait", job)
    assert (waited.code, "InvalidSpec" in waited.err) == (8, True), waited.err
    assert fleet.rmctl("get", "effects", job).out.count("StartJob") == 1


@pytest.mark.req("B59")
def test_a_symlink_cannot_escape_the_job_directory(fleet: Fleet) -> None:
    job = apply(fleet, "links", command=["ln", "-s", "/etc", "out"])
    assert fleet.rmctl("wait", job).code == 0
    job = apply(fleet, "links", command=["cat", "passwd"], workingDir="out")
    waited = fleet.rmctl("wait", "bundle/links")
    assert (waited.code, "is not a directory inside the job directory" in waited.err) == (8, True), waited.err


@pytest.mark.req("B37", "B40", "B83")
def test_control_sequences_from_jobs_and_users_never_reach_the_terminal(fleet: Fleet) -> None:
    quoted = HOSTILE.encode("unicode_escape").decode().replace("\\x9b", "\\u009b")
    job = apply(
        fleet,
        "loud",
        annotations={"note": HOSTILE},
        command=["python3", "-c", f'import time; print("{quoted}", flush=True); time.sleep(1000)'],
        env={"A": HOSTILE},
    )
    assert fleet.rmctl("wait", job).code == 0
    for args in (
        ("get", "resources"),
        ("get", "bundle/loud", "-o", "yaml"),
        ("get", "bundle/loud", "-o", "json"),
        ("get", "bundle/loud", "-o", "jsonpath={.metadata.annotations.note}"),
        ("describe", "bundle/loud", "--effective"),
        ("describe", job),
        ("why", job),
        ("logs", "loud/main"),
        ("events",),
        ("effects",),
        ("exec", job, "--", "printf", HOSTILE),
        ("get", "pool/" + HOSTILE),
    ):
        shown = on_a_terminal(fleet, *args)
        rest = OWN_COLOURS.sub(b"", shown).replace(b"\r\n", b"\n")
        assert not re.search(rb"[\x00-\x08\x0b-\x1f\x7f]", rest), (args, rest)
        assert "\u202e" not in rest.decode(), args
        assert "\x9b" not in rest.decode(), args
    document = json.loads(fleet.rmctl("get", "bundle/loud", "-o", "json").out)
    assert document["metadata"]["annotations"]["note"] == HOSTILE
    assert b"Traceback" not in on_a_terminal(fleet, "logs", "loud/main", ascii_only=True)


def on_a_terminal(fleet: Fleet, *args: str, ascii_only: bool = False) -> bytes:
    """Run a command on a pseudo-terminal and return its raw output."""
    ours, theirs = pty.openpty()
    environment = {**fleet.environment, "TERM": "xterm"}
    if ascii_only:
        environment |= {"LANG": "C", "PYTHONIOENCODING": "ascii"}
    process = subprocess.Popen(
        [*COMMAND, *args], env=environment, stdin=subprocess.DEVNULL, stdout=theirs, stderr=theirs
    )
    os.close(theirs)
    parts = []
    while True:
        try:
            part = os.read(ours, 65536)
        except OSError:
            break
        if not part:
            break
        parts.append(part)
    os.close(ours)
    process.wait()
    return b"".join(parts)


@pytest.mark.req("S16")
def test_the_final_output_survives_log_truncation(fleet: Fleet) -> None:
    """The job prints ten thousand lines, a 200 kB line and invalid UTF-8, and then crashes."""
    program = (
        "import sys\n"
        "for n in range(10000): print('line', n)\n"
        "print('x' * 200_000)\n"
        "sys.stdout.flush(); sys.stdout.buffer.write(bytes([255, 254, 10])); sys.stdout.buffer.flush()\n"
        "print('the end', flush=True); sys.exit(7)\n"
    )
    job = apply(fleet, "chatty", command=["python3", "-c", program])
    assert fleet.rmctl("wait", job, "--for=jsonpath={.status.attempt}=2").code == 0
    logs = fleet.rmctl("logs", "chatty/main", "--previous")
    assert (logs.out, len(logs.err.splitlines())) == ("\\xff\\xfe\nthe end\n", 1)
    assert logs.err.startswith("attempt 1 of generation 1, ")
    assert logs.err.endswith(" KiB more available with --since 1h or --all\n")
    assert fleet.rmctl("logs", "chatty/main", "--previous", "--tail", "1").out == "the end\n"
    assert fleet.rmctl("delete", "bundle/chatty").code == 0
