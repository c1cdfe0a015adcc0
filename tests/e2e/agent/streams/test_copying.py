"""`rmctl cp`, and the Python client's exec and file transfer, with real servers, agents and containers."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.client import Client, Error
from tests.support import postgres
from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, a_container_fleet
from tests.support.file_trees import a_tree, snapshot
from tests.support.fleet import SLEEPER, Fleet, a_fleet
from tests.support.job_streams import Terminal, start_client
from tests.support.servers import some_servers
from tests.support.waiting import until

HUGE = ("truncate", "--size", "100G", "huge")
"""A sparse file, whose copy is still running when a test interrupts it."""


def succeed(fleet: Fleet, *args: str, stdin: str = "") -> str:
    result = fleet.rmctl(*args, stdin=stdin)
    assert result.code == 0, result.err
    return result.out


def contents(directory: Path) -> dict[str, str]:
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


def await_staging(directory: Path) -> None:
    until(lambda: list(directory.glob(".rmctl-copy-*/*")))


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        for node in ("a", "b"):
            fleet.agent(node, "--capacity", "2")
        succeed(fleet, "apply", "-f", "-", "--wait", stdin=SLEEPER.replace("NAME", "shop"))
        succeed(fleet, "exec", "shop/main", "--", *HUGE)
        yield fleet
        assert "Traceback" not in (fleet.directory / "agent.log").read_text()


def test_a_tree_returns_identical_from_a_running_job(fleet: Fleet, tmp_path: Path) -> None:
    tree = a_tree(tmp_path / "tree")
    succeed(fleet, "cp", str(tree), "shop:")
    succeed(fleet, "cp", str(tree / "run.sh"), "shop/main:tree/empty")
    succeed(fleet, "exec", "shop/main", "--", "sh", "-c", "mv tree/empty/run.sh moved")
    succeed(fleet, "cp", "shop:moved", f"{tmp_path}/new/directory/")
    succeed(fleet, "cp", str(tree), "shop:renamed")
    succeed(fleet, "cp", "shop:renamed", str(tmp_path / "copy"))
    assert (snapshot(tmp_path / "copy"), contents(tmp_path / "new")) == (
        snapshot(tree),
        {"directory/moved": "echo hello\n"},
    )


def test_an_upload_creates_a_destination_that_ends_with_a_slash(fleet: Fleet, tmp_path: Path) -> None:
    tree = a_tree(tmp_path / "tree")
    succeed(fleet, "cp", str(tree), "shop:outer/")
    succeed(fleet, "cp", f"{tree}/.", "shop:contents/")
    for number, path in enumerate(("outer/tree", "contents")):
        succeed(fleet, "cp", f"shop:{path}", f"{tmp_path}/{number}")
        assert snapshot(tmp_path / str(number)) == snapshot(tree)


def test_files_are_copied_to_and_from_a_finished_job(fleet: Fleet, tmp_path: Path) -> None:
    succeed(fleet, "run", "--name", "fit", "--", "sh", "-c", "echo new >model")
    for name in ("model", "notes"):
        (tmp_path / name).write_text("old")
    succeed(fleet, "cp", str(tmp_path / "notes"), "fit:saved")
    succeed(fleet, "cp", "fit:", str(tmp_path))
    assert contents(tmp_path) == {"model": "new\n", "notes": "old", "saved": "old"}


def test_a_failed_copy_says_why_and_changes_nothing(fleet: Fleet, tmp_path: Path) -> None:
    succeed(fleet, "exec", "shop/main", "--", "sh", "-c", f"ln -s {tmp_path} x; mkdir d; touch f")
    (tmp_path / "f").mkdir()
    (tmp_path / "d").write_text("mine")
    before, local = snapshot(tmp_path, times=False), str(tmp_path)
    for arguments, code, message in (
        (("shop:x/d", f"{local}/new/"), 3, "leads through a symlink"),
        ((f"{local}/d", "shop:x/escaped"), 3, "leads through a symlink"),
        ((f"{local}/d", "shop:x/"), 3, "leads through a symlink"),
        (("shop:d/../../f", local), 3, "outside the job's directory"),
        (("shop:/etc/passwd", local), 3, "hint: use a path relative to that directory\n"),
        (("shop:missing", local), 1, 'cannot read "missing" in the job: no such file'),
        ((f"{local}/missing", "shop:"), 1, f'cannot read "{local}/missing": no such file'),
        ((f"{local}/d", "shop:missing/below/"), 1, "no such file"),
        (("shop:d/*.log", local), 1, "hint: patterns are not expanded"),
        (("-", "shop:f"), 1, "rmctl exec"),
        ((f"{local}/d", "shop:"), 1, "a file cannot replace a directory"),
        (("shop:f", local), 1, f'cannot write "{local}/f": a file cannot replace a directory'),
        (("shop:d", local), 1, "a directory cannot replace a file"),
        (("--task", "0", "shop:f", local), 2, "not an array"),
        (("--task", "all", local, "shop:"), 2, '--task "all"'),
        (("shop:f", "shop:g"), 2, "one local path"),
    ):
        result = fleet.rmctl("cp", *arguments)
        assert (result.code, message in result.err) == (code, True), (arguments, result.err)
    assert snapshot(tmp_path, times=False) == before


def test_each_task_is_read_from_its_own_node(fleet: Fleet, tmp_path: Path) -> None:
    barrier = f"touch {tmp_path}/$i; until [ -e {tmp_path}/0 -a -e {tmp_path}/1 ]; do sleep 0.05; done"
    script = f"i=$RM_TASK_INDEX; {barrier}; echo $i >out-$i; touch common; [ $i = 1 ] || echo $i >$RM_TASK_DIR/model"
    succeed(fleet, "run", "--name", "sweep", "--array", "0-2", "--cpu", "1.5", "--", "sh", "-c", script)
    assert set(succeed(fleet, "tasks", "sweep", "-o", "jsonpath={.items[*].node}").split()) == {"a", "b"}

    assert fleet.rmctl("cp", "--task", "all", "sweep:out-${task.index}", f"{tmp_path}/flat") == (0, "", "")
    assert contents(tmp_path / "flat") == {"out-0": "0\n", "out-1": "1\n", "out-2": "2\n"}
    for number, path in enumerate(("model", "")):
        result = fleet.rmctl("cp", "--task", "all", f"sweep:{path}", f"{tmp_path}/own{number}")
        assert (result.code, "copied from 2 of 3 tasks; task 1: " in result.err) == (1, True), result.err
        assert contents(tmp_path / f"own{number}") == {"0/model": "0\n", "2/model": "2\n"}
    (tmp_path / "linked").mkdir()
    (tmp_path / "linked/0").symlink_to(tmp_path / "flat")
    assert fleet.rmctl("cp", "--task", "all", "sweep:model", f"{tmp_path}/linked").code == 1
    assert not (tmp_path / "flat/model").exists()
    shared = fleet.rmctl("cp", "--task", "2", "sweep:common", str(tmp_path))
    assert (shared.code, "not in the RM_TASK_DIR of task 2" in shared.err) == (0, True)
    assert [fleet.rmctl("cp", *task, "sweep:model", str(tmp_path)).code for task in ((), ("--task", "3"))] == [2, 3]


def test_a_terminal_shows_progress_and_a_signal_leaves_the_old_file(fleet: Fleet, tmp_path: Path) -> None:
    (tmp_path / "huge").write_text("old")
    with Terminal(fleet, "cp", "shop:huge", str(tmp_path), NO_COLOR="") as terminal:
        terminal.expect("of 100.0 GiB")
        terminal.process.send_signal(signal.SIGTERM)
        terminal.expect("interrupted")
        assert terminal.process.wait() == 130
    assert (os.listdir(tmp_path), contents(tmp_path)) == (["huge"], {"huge": "old"})  # noqa: PTH208


def test_a_killed_upload_leaves_nothing_in_the_job(fleet: Fleet, tmp_path: Path) -> None:
    (tmp_path / "upload").touch()
    os.truncate(tmp_path / "upload", 100 * 2**30)
    directory = Path(succeed(fleet, "exec", "shop/main", "--", "pwd").strip())
    before = set(directory.iterdir())
    with start_client(fleet, "cp", str(tmp_path / "upload"), "shop:"):
        await_staging(directory)
    until(lambda: set(directory.iterdir()) == before)


def test_python_runs_commands_and_copies_files(fleet: Fleet, tmp_path: Path) -> None:
    client, data = Client(server=f"unix:{fleet.directory}/rmctl.sock"), bytes(range(256)) * 30_000
    done = client.exec("shop", ["sh", "-c", "tee data; echo b >&2; exit 3"], stdin=data)
    assert (done.returncode, done.stdout == data, done.stderr) == (3, True, b"b\n")
    client.download("shop/main", "data", tmp_path)
    client.upload("shop", tmp_path / "data", "again")
    with (tmp_path / "data").open("rb") as stdin, (tmp_path / "twice").open("wb") as stdout:
        done = client.exec("shop", ["sh", "-c", "cat - again; kill $$"], stdin=stdin, stdout=stdout)
    assert (done.returncode, (tmp_path / "twice").read_bytes() == 2 * data) == (-signal.SIGTERM, True)
    with pytest.raises(TimeoutError):
        client.exec("shop", ["sleep", "1000"], timeout=0.1)
    with pytest.raises(Error, match="cannot read the input"):
        client.exec("shop", ["cat"], stdin=stdin)
    with pytest.raises(TypeError, match="stdout must be a binary file"):
        client.exec("shop", ["true"], stdout=-1)

    job = client.map(["sh", "-c", "echo $RM_PARAM_LR >$RM_TASK_DIR/lr"], [{"lr": 1}, {"lr": 2}], cpu=0.1)
    assert job.wait().ok
    client.download(job, "lr", tmp_path / "results", task="all")
    assert contents(tmp_path / "results") == {"0/lr": "1\n", "1/lr": "2\n"}


@pytest.mark.needs(*NETWORK_PROGRAMS)
def test_a_tree_returns_identical_from_a_container(tmp_path: Path) -> None:
    tree = a_tree(tmp_path / "tree")
    with a_container_fleet() as fleet:
        fleet.agent("node")
        manifest = SLEEPER.replace("NAME", "box") + f'      image: {IMAGE}\n      container: {{user: "1234"}}\n'
        succeed(fleet, "apply", "-f", "-", "--wait", stdin=manifest)
        succeed(fleet, "cp", str(tree), "box:/renamed")
        succeed(fleet, "cp", "box:/renamed", str(tmp_path / "copy"))
        assert snapshot(tmp_path / "copy") == snapshot(tree)

        succeed(fleet, "cp", str(tree / "run.sh"), "box:/rmctl")
        succeed(fleet, "cp", f"{tree}/.", "box:/")
        assert succeed(fleet, "exec", "box/main", "--", "busybox", "stat", "-c", "%u", "/", "/run.sh") == "0\n1234\n"
        succeed(fleet, "cp", "box:/link", str(tmp_path))
        assert (tmp_path / "link").read_text() == "echo hello\n"
        succeed(fleet, "cp", str(tree), "box:/outer/")
        succeed(fleet, "cp", "box:/outer/tree", str(tmp_path / "nested"))
        assert snapshot(tmp_path / "nested") == snapshot(tree)
        assert "use an absolute path" in fleet.rmctl("cp", "box:renamed", str(tmp_path)).err
        (tmp_path / "empty").touch()
        for arguments in (
            ("box:/missing", str(tmp_path)),
            (str(tree), "box:/missing/x"),
            (str(tree), "box:/run.sh/"),
            (str(tmp_path / "empty"), "box:/renamed"),
        ):
            assert fleet.rmctl("cp", *arguments).code == 1, arguments
        assert "partial file" not in fleet.rmctl("cp", str(tree), "box:/missing/x").err

        succeed(fleet, "stop", "box/main", "--now")
        until(lambda: fleet.rmctl("cp", "box:/renamed", str(tmp_path)).code == 3)
        until(lambda: fleet.rmctl("cp", "box:/rmctl/run.sh", str(tmp_path / "saved")).code == 0)
        assert (tmp_path / "saved").read_text() == "echo hello\n"


@pytest.mark.needs("postgres")
def test_killing_either_of_two_servers_leaves_no_partial_file(tmp_path: Path) -> None:
    with some_servers(postgres.shared().create(), "ab") as servers:
        for name in "ab":
            servers.start(name, "--agents", "tls://127.0.0.1:0")
        servers.add_agent("box", "a")
        fleet = servers.fleets["b"]
        succeed(fleet, "run", "--name", "fit", "--", *HUGE)
        for name, code in (("b", 4), ("a", 1)):
            with start_client(fleet, "cp", "fit:huge", str(tmp_path)) as client:
                await_staging(tmp_path)
                servers.kill(name)
                assert (client.finish()[0], list(tmp_path.iterdir())) == (code, [])
            if name == "b":
                servers.start(name, "--agents", "tls://127.0.0.1:0")
