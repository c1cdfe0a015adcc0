"""The container runner process, tested against a fake Docker engine."""

from __future__ import annotations

import io
import json
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import anyio
import pytest
from anyio import to_thread
from psutil import virtual_memory

from rmctl.agent.container_options import ContainerOptions
from rmctl.agent.containers import gpu_defaults
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.containers.runner import Runner, clear, main
from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.adoption import initial_facts
from rmctl.agent.jobs.containers import runner_input
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.probes import ProbeTarget
from rmctl.agent.shim.files import replace_json
from rmctl.agent.shim.processes import boot_id, start_time
from rmctl.agent.start_request import Container
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.exits import ENGINE_RESTARTED
from tests.support.fake_engine import UNLIMITED, FakeDocker, served
from tests.support.waiting import until
from tests.unit.agent.orders import an_order

KILLED = {"Running": False, "ExitCode": 137}


def a_runner(directory: Path, volumes: tuple[str, ...] = ()) -> Runner:
    binds = ["/shared:/shared", *(f"{volume}:/{volume}" for volume in volumes)]
    settings: dict[str, Any] = {"HostConfig": {"Memory": 64 * 1024 * 1024, "Binds": binds}}
    labels = {volume: {} for volume in volumes}
    names = {name: str(directory / f"{name}.json") for name in ("started", "reason")}
    return Runner(
        {"socket": str(directory / "s"), "name": "i1", "grace": 1, "volumes": labels, "container": settings, **names}
    )


def reason(directory: Path) -> str:
    path = directory / "reason.json"
    return json.loads(path.read_text())["reason"] if path.exists() else ""


def run_through_restart(directory: Path, docker: FakeDocker, state: dict[str, Any]) -> int:
    """Restart the engine under a running container, leaving it in `state`. Return the runner's exit code."""
    with ThreadPoolExecutor(1) as threads:
        with served(docker, directory / "s"):
            code = threads.submit(a_runner(directory).run)
            docker.followed.wait()
            docker.exit_state = state
        with served(docker, directory / "s"):
            return code.result()


def test_a_container_killed_by_an_engine_restart_has_not_failed(tmp_path: Path) -> None:
    assert (run_through_restart(tmp_path, FakeDocker(), KILLED), reason(tmp_path)) == (137, ENGINE_RESTARTED)


def test_a_container_that_exits_cleanly_when_docker_stops_has_not_completed(tmp_path: Path) -> None:
    assert run_through_restart(tmp_path, FakeDocker(), {"Running": False, "ExitCode": 0}) == 0
    assert json.loads((tmp_path / "reason.json").read_text())["cause"] == "engineRestarted"


def test_with_live_restore_an_exit_is_not_attributed_to_the_engine(tmp_path: Path) -> None:
    assert (run_through_restart(tmp_path, FakeDocker(live_restore=True), KILLED), reason(tmp_path)) == (137, "")


def test_an_oom_kill_is_reported(tmp_path: Path) -> None:
    docker = FakeDocker()
    docker.exit_state = {**KILLED, "OOMKilled": True}
    docker.ended.set()
    with served(docker, tmp_path / "s"):
        code = a_runner(tmp_path).run()
    assert (code, reason(tmp_path)) == (137, "out of memory (64 MiB)")


GPU = "GPU-0123abcd-0123-4567-89ab-0123456789ab"
CAPABILITIES = "NVIDIA_DRIVER_CAPABILITIES"
MIB = 1024 * 1024


@pytest.fixture(autouse=True)
def _unrestricted_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "status").write_text("Name:\tpython\nCapBnd:\t000001ffffffffff\nCapAmb:\t0000000000000000\n")
    (tmp_path / "uid_map").write_text("         0          0 4294967295\n")
    monkeypatch.setattr(gpu_defaults, "OWN_PROCESS", tmp_path)


def a_gpu_request(directory: Path, options: dict[str, Any], **fields: Any) -> str:
    container = Container(options=ContainerOptions(**options))
    order = an_order(**{"image": "cuda", "devices": (GPU,), "memory_mib": 8192, "container": container, **fields})
    where = {"engine": directory / "s", "own": InstanceDirectory(directory), "address": "", "endpoint": None}
    return runner_input(order, order.env, image="cuda", binds=[], owner="", cpu_list="", **where)


def run_gpu_job(directory: Path, docker: FakeDocker, options: dict[str, Any], **fields: Any) -> tuple[Any, ...]:
    """Run a container to its end, and return its exit code, variables, size of /dev/shm and ulimits."""
    request = a_gpu_request(directory, options, **fields)
    docker.ended.set()
    with served(docker, directory / "s"):
        code = Runner(json.loads(request)).run()
    host = docker.created[-1]["HostConfig"]
    return code, docker.created[-1]["Env"], host.get("ShmSize"), host.get("Ulimits")


@pytest.mark.parametrize(
    ("of_image", "capabilities"),
    [(None, "compute,utility,video"), ("graphics,compute", "compute,graphics,utility,video"), ("all", "all")],
)
def test_a_gpu_container_gets_the_video_libraries_shared_memory_and_lockable_memory(
    tmp_path: Path, of_image: str | None, capabilities: str
) -> None:
    docker = FakeDocker()
    docker.image_env = [f"{CAPABILITIES}={of_image}"] if of_image else []
    assert run_gpu_job(tmp_path, docker, {}) == (0, [f"{CAPABILITIES}={capabilities}"], 8192 * MIB, [UNLIMITED])


def test_a_gpu_containers_own_settings_replace_the_defaults(tmp_path: Path) -> None:
    options = {"shm_mib": 1, "ulimits": {"memlock": {"soft": 1, "hard": 2}}}
    result = run_gpu_job(tmp_path, FakeDocker(), options, env={CAPABILITIES: "utility"})
    assert result == (0, [f"{CAPABILITIES}=utility"], MIB, [{"Name": "memlock", "Soft": 1, "Hard": 2}])


@pytest.mark.parametrize(("tmpfs", "shm_bytes"), [({}, virtual_memory().total / 2), ({"/dev/shm": "size=1g"}, 0)])
def test_shared_memory_is_half_the_nodes_without_a_memory_limit_or_a_mount(
    tmp_path: Path, tmpfs: dict[str, str], shm_bytes: float
) -> None:
    size = run_gpu_job(tmp_path, FakeDocker(), {"tmpfs": tmpfs}, memory_mib=0)[2]
    assert (size or 0) == pytest.approx(shm_bytes, rel=0.01)


def test_a_container_without_gpus_keeps_the_engines_defaults(tmp_path: Path) -> None:
    assert run_gpu_job(tmp_path, FakeDocker(), {}, devices=("nic-1",)) == (0, [], None, None)


@pytest.mark.parametrize(
    "files",
    [{}, {"status": "CapBnd:\t000001fffeffffff\n"}, {"uid_map": "0 100000 65536\n"}],
    ids=["rootless", "without CAP_SYS_RESOURCE", "in a user namespace"],
)
def test_memlock_is_not_raised_where_the_engine_would_fail(tmp_path: Path, files: dict[str, str]) -> None:
    docker = FakeDocker()
    docker.is_rootless = not files
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert run_gpu_job(tmp_path, docker, {})[::3] == (0, None)


@pytest.mark.parametrize(
    ("error", "has_remedy"),
    [
        ('could not select device driver "" with capabilities: [[gpu]]', True),
        ("failed to discover GPU vendor from CDI: no known GPU vendor found", True),
        ("CDI device injection failed: unresolvable CDI devices nvidia.com/gpu=0", True),
        ("no space left on device", False),
    ],
)
def test_a_missing_gpu_toolkit_comes_with_a_remedy(tmp_path, monkeypatch, capsys, error, has_remedy) -> None:
    docker = FakeDocker()
    docker.start_error = error
    docker.ended.set()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(a_gpu_request(tmp_path, {}).encode())))
    monkeypatch.setattr("signal.signal", lambda *_: None)
    with served(docker, tmp_path / "s"):
        assert main([]) != 0
    message = capsys.readouterr().err
    assert (error in message, "Container Toolkit, and then restart Docker" in message) == (True, has_remedy)


def test_a_repeated_start_finds_the_first_container(tmp_path: Path) -> None:
    docker = FakeDocker()
    docker.containers["i1"] = {"Running": True}
    docker.ended.set()
    with served(docker, tmp_path / "s"):
        assert a_runner(tmp_path).run() == 0
    assert "POST create" not in docker.calls


def test_a_repeated_start_does_not_rerun_an_exited_container(tmp_path: Path) -> None:
    docker = FakeDocker()
    docker.containers["i1"] = {"Running": False, "Status": "exited", "ExitCode": 3}
    docker.ended.set()
    with served(docker, tmp_path / "s"):
        assert (a_runner(tmp_path).run(), "POST start" in docker.calls) == (3, False)


def test_volumes_but_not_bind_mounts_are_chowned_before_the_start(tmp_path: Path) -> None:
    docker = FakeDocker()
    docker.user, docker.containers["i1"] = "1000", {"Status": "created"}
    docker.ended.set()
    with served(docker, tmp_path / "s"):
        docker.exit_state = {"Running": False, "Status": "exited", "ExitCode": 0}
        a_runner(tmp_path, ("data",)).run()
    assert [call for call in docker.calls if call in ("PUT archive", "POST start")] == ["PUT archive", "POST start"]


def test_a_stop_waits_for_the_engine(tmp_path: Path) -> None:
    docker = FakeDocker()
    with ThreadPoolExecutor(2) as threads:
        runner = a_runner(tmp_path)
        with served(docker, tmp_path / "s"):
            code = threads.submit(runner.run)
            docker.followed.wait()
        docker.ended.clear()
        stopped = threads.submit(runner.stop)
        docker.containers["i1"] = {"Running": True}
        with served(docker, tmp_path / "s"):
            stopped.result()
            assert code.result() == 0


@pytest.mark.anyio
async def test_a_signal_is_sent_to_the_container_and_not_to_its_runner(tmp_path: Path) -> None:
    command, docker, images = an_order(image="nginx"), FakeDocker(), ImageManager(f"unix:{tmp_path}/s")
    docker.containers[command.instance] = {"Running": True}
    target = ProbeTarget(tmp_path, {}, "127.0.0.1", 0)
    facts = initial_facts(command, "node-a")
    socket = tmp_path / "sockets" / "job"
    instance = JobInstance(
        command, InstanceDirectory(tmp_path), facts, target, discard_report, socket=socket, engine=images
    )
    with served(docker, tmp_path / "s"):
        await instance.signal(1)
    assert docker.calls == ["GET _ping", "POST kill"]


async def discard_report(_: Instance) -> None:
    """Discard the report."""


def test_container_removal_waits_for_the_engine(tmp_path: Path) -> None:
    docker = FakeDocker()
    docker.containers["i1"] = {"Running": True}
    with ThreadPoolExecutor(1) as threads:
        cleared = threads.submit(clear, tmp_path / "s", "i1")
        with served(docker, tmp_path / "s"):
            cleared.result()
    assert docker.containers == {}


@pytest.mark.anyio
@pytest.mark.parametrize(("state", "reported"), [({"Running": True}, ["ready"]), (KILLED, [])])
async def test_a_container_becomes_ready_only_if_it_is_still_running(
    tmp_path: Path, state: dict[str, Any], reported: list[str]
) -> None:
    """This process stands in for the shim and the runner, which have not noticed the exit yet."""
    command, docker, directory = an_order(image="nginx"), FakeDocker(), InstanceDirectory(tmp_path)
    docker.containers[command.instance] = state
    identity = {"pid": os.getpid(), "start_time": start_time(os.getpid())}
    replace_json(tmp_path / "shim.json", {**identity, "boot_id": boot_id()})
    replace_json(tmp_path / "job.json", {**identity, "at": 0.0, "started": 0.0})
    replace_json(directory.container, {"started": 0.0})
    states: list[str] = []

    async def report(facts: Instance) -> None:
        states.append(facts.state)

    facts, target = (
        replace(initial_facts(command, "node-a"), state="running"),
        ProbeTarget(tmp_path, {}, "127.0.0.1", 0),
    )
    images = ImageManager(f"unix:{tmp_path}/s")
    instance = JobInstance(command, directory, facts, target, report, socket=tmp_path / "job", engine=images)
    with served(docker, tmp_path / "s"):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(instance.run)
            await to_thread.run_sync(until, lambda: states or docker.calls.count("GET json") > 6)
            tasks.cancel_scope.cancel()
    instance.handover.close()
    assert states == reported
