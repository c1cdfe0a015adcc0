"""The program check agrees with a real start, and leaves the job directory alone."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.agent.start_request import Applied, CommandRejected, JobFile
from rmctl.resources.records.effect import NO_PATH, NO_PROGRAM
from tests.support.archives import member, packed, symlink
from tests.support.supervised_node import Node, a_node
from tests.unit.agent.orders import an_order

pytestmark = pytest.mark.anyio
SCRIPT = b"#!/bin/sh\n"
MISSING, DENIED = "No such file or directory", "Permission denied"
RELEASE = packed(
    member("bin/app", SCRIPT, mode=0o755),
    member("notes", SCRIPT, mode=0o644),
    member("dos", b"#!/bin/sh\r\n", mode=0o755),
    symlink("current", "bin"),
)
FILES = (JobFile(".", "", blob=RELEASE.digest), JobFile("run.sh", SCRIPT.decode()))


def cache_release(node: Node) -> None:
    path = node.supervisor.blobs.path(RELEASE.digest)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(RELEASE[1])


@pytest.mark.parametrize(
    ("program", "fields", "problem"),
    [
        ("true", {}, None),
        ("pyhton3", {}, f"pyhton3: {MISSING}"),
        ("/etc/passwd", {}, f"/etc/passwd: {DENIED}"),
        ("/usr", {}, f"/usr: {DENIED}"),
        ("true", {"env": {"PATH": "/nowhere"}}, f"true: {MISSING}"),
        ("${param.tool}", {"parameters": {"tool": "pyhton3"}}, f"pyhton3: {MISSING}"),
        ("./bin/app", {}, None),
        ("app", {"env": {"PATH": "/nowhere:bin"}}, None),
        ("./app", {"working_dir": "bin"}, None),
        ("../bin/app", {"working_dir": "new"}, None),
        ("./current/app", {}, None),
        ("./bin/ap", {}, f"./bin/ap: {MISSING}"),
        ("./notes", {}, f"./notes: {DENIED}"),
        ("./run.sh", {}, f"./run.sh: {DENIED}"),
        ("./dos", {}, "./dos: its interpreter '/bin/sh\\r' does not exist"),
        ("true", {"working_dir": "notes/x"}, 'workingDir: "notes" is not a directory inside the job directory'),
    ],
)
async def test_the_check_predicts_the_start(tmp_path: Path, program: str, fields: dict, problem: str | None) -> None:
    order = an_order(instance=f"check-{os.getpid()}", command=(program,), **fields)
    async with a_node(tmp_path) as node:
        cache_release(node)
        assert await node.supervisor.check_program(order, {}, FILES) == problem
        assert not (tmp_path / "jobs").exists()
        outcome = await node.supervisor.start(order, {}, files=FILES)
        assert outcome.code == NO_PROGRAM if problem else isinstance(outcome, Applied)
        if not problem:
            await node.exit_of(order.instance)


async def test_a_program_that_only_the_previous_files_provide_is_missing(tmp_path: Path) -> None:
    order = an_order(instance=f"check-{os.getpid()}", command=("sh", "-c", "cp bin/app built"))
    async with a_node(tmp_path) as node:
        cache_release(node)
        await node.supervisor.start(order, {}, files=FILES)
        await node.exit_of(order.instance)
        check = node.supervisor.check_program
        problems = [await check(replace(order, command=(program,)), {}, ()) for program in ("./bin/app", "./built")]
        assert problems == [f"./bin/app: {MISSING}", None]


async def test_an_instance_is_not_prepared_without_its_program(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        outcome = await node.supervisor.start(an_order(command=("pyhton3",)), {}, prepare=True)
        assert (outcome, node.supervisor.instances()) == (CommandRejected(NO_PROGRAM, f"pyhton3: {MISSING}"), ())


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        ("", ""),
        ("new", ""),
        ("file", ""),
        ("gone/", f"cannot enter {{}}: {MISSING}"),
        ("file/", "cannot enter {}: Not a directory"),
        ("gone/out", f"cannot write {{}}: {MISSING}"),
        ("directory", "cannot write {}: it is a directory"),
    ],
)
async def test_a_start_is_rejected_without_a_required_path(tmp_path: Path, path: str, problem: str | None) -> None:
    (home := tmp_path / "home").joinpath("directory").mkdir(parents=True)
    (home / "file").write_text("kept")
    order = an_order(instance=f"paths-{os.getpid()}", command=("true",), required_paths=(f"{home}/{path}",))
    async with a_node(tmp_path) as node:
        outcome = await node.supervisor.start(order, {})
        if not problem:
            await node.exit_of(order.instance)

    assert (
        outcome == CommandRejected(NO_PATH, problem.format(f"{home}/{path}"))
        if problem
        else isinstance(outcome, Applied)
    )
    assert ((home / "file").read_text(), (home / "new").exists()) == ("kept", False)
