"""A job's container settings: volumes, bind mounts, user, network, ports and registry login."""

from __future__ import annotations

import json
import os
import socket
import stat
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import pytest
from anyio import to_thread

from rmctl.agent.containers.engine import Engine
from rmctl.agent.hardware.cpus import format_cpu_list
from rmctl.agent.hardware.local_device import DeviceAccess
from rmctl.agent.jobs.containers import settings_of
from rmctl.agent.jobs.pinning import NO_CPUSET
from rmctl.controllers.providers.agent_commands import ForgetJob, StartJob, StopJob
from rmctl.resources.records.effect import NO_IMAGE, NOT_SHARED, Applied, Rejected
from tests.support import container_engine
from tests.support.agent_world import World, attempt
from tests.support.container_engine import CONTAINER_PROGRAMS, PASSWORD, USER, Site, running_engine, start
from tests.unit.agent.orders import an_order

pytestmark = [pytest.mark.anyio, pytest.mark.needs(*CONTAINER_PROGRAMS)]
site, world = container_engine.site, container_engine.world
SHOW_AFFINITY = "busybox grep Cpus_allowed_list /proc/self/status"
GPUS = [f"GPU-7c1e2f3a-1111-2222-3333-44445555666{index}" for index in range(2)]


def a_job(world: World, site: Site, code: str, **fields: object) -> StartJob:
    return world.job(image=f"{site.registry}/shell:1", command=["sh", "-c", code], **fields)


async def output(world: World, job: StartJob) -> str:
    """Run a job to completion and return its output."""
    assert isinstance(await start(world, job), Applied)
    ended = await world.state(job, "exited")
    tail = await world.tail(job, lambda text: bool(text))
    assert ended.code == 0, tail.text
    return tail.text.decode().strip()


async def test_a_volume_of_an_older_server_survives_restarts_and_its_job(world: World, site: Site):
    await world.agent(engine=f"unix:{site.socket}")
    code = "echo x >>/var/lib/db/rows; busybox wc -l </var/lib/db/rows"
    job = a_job(world, site, code, container={"volumes": {"/var/lib/db": "data"}})
    assert await output(world, job) == "1"
    retry = attempt(job, 2)
    world.claim(retry, "node-a")
    await start(world, retry)
    await world.state(retry, "exited")
    assert (await world.tail(retry, lambda text: text == b"2\n")).text == b"2\n"
    await world.send(ForgetJob("f1", "f", "default", job.job, job.job_uid))
    assert site.podman("volume", "rm", "--all").split() == [f"{job.job}.data"]


async def test_a_host_directory_is_mounted_only_if_the_agent_shares_it(world: World, site: Site, tmp_path: Path):
    shared, secret = tmp_path / "shared", tmp_path / "secret"
    for directory in (shared, secret):
        directory.mkdir()
        (directory / "file").write_text(directory.name)
    (shared / "way-out").symlink_to(secret)
    await world.agent(engine=f"unix:{site.socket}", shares=[str(shared)])

    def job(directory: Path) -> StartJob:
        return a_job(world, site, "busybox cat /mnt/file", container={"volumes": {"/mnt": str(directory)}})

    assert await output(world, job(shared)) == "shared"
    for directory in (secret, shared / "way-out"):
        response = await world.send(job(directory))
        message = f"container.volumes: this node does not share {directory}; start its agent with --share {directory}"
        assert response == Rejected(message, NOT_SHARED)


@pytest.mark.night
async def test_a_container_uses_the_jobs_user_and_working_directory(world: World, site: Site):
    await world.agent(engine=f"unix:{site.socket}")
    job = a_job(world, site, "busybox id -u; pwd", container={"user": "1234", "network": "host"}, workingDir="/bin")
    assert (await output(world, job)).split() == ["1234", "/bin"]


@pytest.mark.night
async def test_a_host_port_maps_to_a_different_container_port(world: World, site: Site, tmp_path: Path):
    path = tmp_path / "apart.sock"
    with running_engine(site, path, isolate_network=True) as engine:
        await world.agent(engine=f"unix:{path}")
        code = "echo inside >index.html; exec busybox httpd -f -p 80"
        requirements = {"requiredHostPorts": ["8101:80/tcp"]}
        job = a_job(world, site, code, container={"network": "bridge"}, workingDir="www", requirements=requirements)
        assert isinstance(await start(world, job), Applied)
        ready = await world.state(job, "ready")
        fetch = ["nsenter", "--net", "--target", str(engine.pid), "busybox", "wget", "-q", "-O-"]
        page = await anyio.run_process([*fetch, "http://127.0.0.1:8101/"], check=False)
        assert (page.stdout, page.stderr, ready.ports) == (b"inside\n", b"", ("8101/tcp",))
        await world.stop(job, grace=0)
        await world.state(job, "exited")


async def test_a_routed_container_reports_its_inner_listeners_until_its_port_is_open(
    world: World, site: Site, tmp_path: Path
):
    path = tmp_path / "apart.sock"
    with running_engine(site, path, isolate_network=True):
        await world.agent(engine=f"unix:{path}")
        code = """busybox httpd -p 127.0.0.1:80; busybox httpd -p 0.0.0.0:90
            until [ -e /rmctl/migrated ]; do busybox sleep 0.1; done
            busybox killall busybox; busybox httpd -p 0.0.0.0:91; until busybox httpd -f -p 80; do :; done"""
        requirements = {"requiredHostPorts": ["8101:80/tcp"]}
        job = a_job(world, site, code, container={"network": "bridge"}, requirements=requirements)
        await world.send_routed(job, 8101)
        await world.listeners(job, "127.0.0.1:80", "0.0.0.0:90")
        (world.work(job) / "migrated").touch()
        await world.listeners(job)
        await world.stop(job, grace=0)
        await world.state(job, "exited")


@pytest.mark.night
async def test_a_container_on_the_nodes_network_reports_only_its_own_listeners(world: World, site: Site):
    await world.agent(engine=f"unix:{site.socket}")
    with socket.create_server(("127.0.0.43", 0)) as foreign:
        port = foreign.getsockname()[1]
        code, requirements = f"busybox httpd -f -p 127.0.0.42:{port} & wait", {"requiredHostPorts": [f"{port}/tcp"]}
        job = a_job(world, site, code, container={"network": "host"}, requirements=requirements)
        await world.send_routed(job, port)
        await world.listeners(job, f"127.0.0.42:{port}")
    await world.stop(job, grace=0)
    await world.state(job, "exited")


async def test_a_restart_uses_the_image_digest_that_was_last_ready(world: World, site: Site):
    image = f"{site.registry}/moves:latest"
    site.push_shell(image, "first")
    await world.agent(engine=f"unix:{site.socket}")
    job = world.job(image=image, command=["sh", "-c", "busybox cat /version; exec busybox sleep 1000"])
    await start(world, job)
    ready = await world.state(job, "ready")
    await world.stop(job, grace=0)
    await to_thread.run_sync(site.push_shell, image, "second")
    await to_thread.run_sync(site.podman, "pull", "--quiet", image)

    async def version(number: int, digest: str | None) -> str:
        retry = replace(attempt(job, number), image_digest=digest or "")
        world.claim(retry, "node-a")
        started = await start(world, retry)
        assert isinstance(started, Applied), started
        assert (await world.state(retry, "ready", "exited")).alive
        tail = await world.tail(retry, lambda text: bool(text))
        await world.send(StopJob(f"stop-{number}", "f", retry.instance, 0))
        await world.state(retry, "exited")
        return tail.text.decode()

    assert await version(2, ready.image_digest) == "first"
    await to_thread.run_sync(site.podman, "image", "prune", "--force")
    assert await version(3, ready.image_digest) == "first", "the registry still has it"
    assert await version(4, f"sha256:{'0' * 64}") == "second", "no registry has it"


@pytest.mark.night
async def test_a_command_missing_from_the_image_is_reported(world: World, site: Site):
    await world.agent(engine=f"unix:{site.socket}")
    job = world.job(image=f"{site.registry}/shell:1", command=["no-such-tool"])
    await start(world, job)
    ended = await world.state(job, "exited")
    assert (ended.code, "no-such-tool" in ended.reason) == (125, True)
    assert site.podman("ps", "--all", "--quiet") == ""


@pytest.mark.night
async def test_a_registry_login_pulls_a_private_image_and_is_never_stored(world: World, site: Site):
    site.push_shell(f"{site.private}/shell:1")
    await world.agent(engine=f"unix:{site.socket}")
    job = world.job(image=f"{site.private}/shell:1", command=["sh", "-c", "echo in"])
    response = await start(world, job)
    assert isinstance(response, Rejected)
    assert (response.code, response.error.partition(";")[0]) == (
        NO_IMAGE,
        f"{site.private}/shell:1: {site.private} denied access",
    )
    with_login = replace(attempt(job, 2), login=f"{USER}:{PASSWORD}")
    world.claim(with_login, "node-a")
    await start(world, with_login)
    ended = await world.state(with_login, "exited")
    assert ended.code == 0
    files = [path for path in (world.directory / "node-a").rglob("*") if path.is_file()]
    assert [path for path in files if PASSWORD.encode() in path.read_bytes()] == []


@pytest.mark.night
async def test_a_job_overrides_the_entrypoint_and_mounts_a_directory_read_only(
    world: World, site: Site, tmp_path: Path
):
    await world.agent(engine=f"unix:{site.socket}", shares=[str(tmp_path)])
    container = {"entrypoint": ["sh", "-c"], "volumes": {"/mnt": f"{tmp_path}:ro"}}
    job = world.job(image=f"{site.registry}/shell:1", command=["busybox touch /mnt/new; true"], container=container)
    assert await output(world, job) == "touch: /mnt/new: Read-only file system"


async def test_a_container_gets_no_swap_and_owns_its_new_volume(world: World, site: Site):
    await world.agent(engine=f"unix:{site.socket}")
    code = "busybox touch /data/x && echo written; exec busybox sleep 1000"
    container = {"user": "1234", "volumes": {"/data": "data"}}
    job = a_job(world, site, code, container=container, requirements={"requiredMemoryMiB": 64})
    await start(world, job)
    tail = await world.tail(job, lambda text: bool(text))
    limits = site.podman("inspect", "--format", "{{.HostConfig.Memory}} {{.HostConfig.MemorySwap}}", job.instance)
    await world.stop(job, grace=0)
    await world.state(job, "exited")
    assert (tail.text, limits.split()) == (b"written\n", [str(64 * 2**20)] * 2)


async def test_a_container_is_pinned_and_its_image_cannot_reveal_gpus(world: World, site: Site, tmp_path: Path):
    image, devices, cpu = f"{site.registry}/cuda:1", tmp_path / "devices.json", max(os.sched_getaffinity(0))
    site.push_shell(image, env=["NVIDIA_VISIBLE_DEVICES=all", "CUDA_VISIBLE_DEVICES=0"])
    devices.write_text(json.dumps([{"id": GPUS[0], "class": "gpu"}]))
    setup = f"import os; os.sched_setaffinity(0, [{cpu}])"
    await world.agent(engine=f"unix:{site.socket}", capacity=1.0, first=setup, devices=str(devices))
    code = f'echo $({SHOW_AFFINITY}) "$RM_CPUS $NVIDIA_VISIBLE_DEVICES <$CUDA_VISIBLE_DEVICES>"'
    job = world.job(image=image, command=["sh", "-c", code], requirements={"requiredCores": 1})
    assert (await output(world, job)).split() == ["Cpus_allowed_list:", str(cpu), str(cpu), "void", "<>"]
    assert (await world.state(job, "exited")).cpus == str(cpu)


async def test_isolation_moves_a_running_container_off_a_pinned_cpu_and_back(world: World, site: Site):
    allowed = os.sched_getaffinity(0)
    await world.agent(engine=f"unix:{site.socket}", capacity=float(len(allowed)), isolate_cores=True)
    show = f'while :; do now=$({SHOW_AFFINITY}); [ "$now" = "$last" ] || echo $now; last=$now; busybox sleep 0.1; done'
    job = a_job(world, site, show)
    assert isinstance(await start(world, job), Applied)
    await world.tail(job, lambda text: text.count(b"\n") == 1)
    pinned = world.job(command=["sleep", "1000"], requirements={"requiredCores": 1})
    assert isinstance(await start(world, pinned), Applied)
    shared = format_cpu_list(allowed - {int((await world.state(pinned, "ready")).cpus or "")})
    await world.tail(job, lambda text: text.count(b"\n") == 2)
    assert await output(world, a_job(world, site, SHOW_AFFINITY)) == f"Cpus_allowed_list:\t{shared}"
    await world.stop(pinned, grace=0)
    shown = (await world.tail(job, lambda text: text.count(b"\n") == 3)).text.decode().split()[1::2]
    await world.stop(job, grace=0)
    await world.state(job, "exited")
    assert shown == [format_cpu_list(allowed), shared, format_cpu_list(allowed)]


async def test_an_engine_without_cpusets_runs_the_container_unpinned(world: World, site: Site):
    rootless = "from rmctl.agent.containers.engine import Engine; Engine.supports_cpusets = lambda _: False"
    await world.agent(engine=f"unix:{site.socket}", capacity=1.0, first=rootless)
    job = a_job(world, site, 'echo "<$RM_CPUS>"', requirements={"requiredCores": 1})
    assert await output(world, job) == "<>"
    ended = await world.state(job, "exited")
    assert (ended.cpus, ended.unpinned_reason) == (None, NO_CPUSET)


@pytest.fixture
def cards() -> Iterator[list[Path]]:
    """Two stand-in capture cards. Each is a null device that only root and its own group can open."""
    with TemporaryDirectory(dir="/dev", prefix="rmctl-test-") as directory:
        nodes = [Path(directory, f"card{index}") for index in range(2)]
        for index, node in enumerate(nodes):
            os.mknod(node, stat.S_IFCHR, os.makedev(1, 3))
            os.chown(node, 0, 4400 + index)
            node.chmod(0o660)
        yield nodes


async def test_a_job_can_open_its_own_device_and_sees_no_other(
    world: World, site: Site, tmp_path: Path, cards: list[Path]
):
    devices = tmp_path / "devices.json"
    devices.write_text(json.dumps([{"id": card.name, "class": "sdi", "paths": [str(card)]} for card in cards]))
    await world.agent(engine=f"unix:{site.socket}", add_devices=str(devices))
    code = f"echo frame >$RM_DEVICE_PATHS && echo {cards[0].parent}/* $(busybox id -G)"
    job = a_job(world, site, code, container={"user": "1234:1234"})
    assert await output(world, replace(job, devices=("card1",))) == f"{cards[1]} 1234 4401"
    assert await output(world, a_job(world, site, f"test -e {cards[0].parent} || echo none")) == "none"
    process = world.job(command=["sh", "-c", "echo $RM_DEVICE_PATHS"])
    assert await output(world, replace(process, devices=("card0", "card1"))) == f"{cards[0]},{cards[1]}"


@pytest.mark.night
def test_a_rootless_podman_is_not_given_the_nodes_group_ids(site: Site, cards: list[Path]):
    access = DeviceAccess(paths=(str(cards[0]),), groups=(4400,))
    settings = settings_of(an_order(image="shell", command=("true",)), {}, [], "127.0.0.1", access=access)

    class Rootless(Engine):
        def is_rootless(self) -> bool:
            return True

    with Rootless(site.socket) as engine:
        engine.create_container("rootless", {**settings, "Image": f"{site.registry}/shell:1"})
        (container,) = json.loads(site.podman("inspect", "rootless"))
        engine.remove_container("rootless")
    annotation = container["Config"]["Annotations"]["run.oci.keep_original_groups"]
    assert (container["HostConfig"]["GroupAdd"], annotation) == ([], "1")


@pytest.mark.night
async def test_podman_resolves_a_devices_cdi_name(world: World, site: Site, tmp_path: Path):
    nodes = [{"path": f"/dev/fpga{index}", "type": "c", "major": 1, "minor": 3} for index in range(2)]
    listed = [{"name": f"f{index}", "containerEdits": {"deviceNodes": [node]}} for index, node in enumerate(nodes)]
    spec, devices, path = tmp_path / "fpga.json", tmp_path / "devices.json", tmp_path / "cdi.sock"
    spec.write_text(json.dumps({"cdiVersion": "0.3.0", "kind": "example.com/fpga", "devices": listed}))
    devices.write_text(json.dumps([{"id": "fpga", "class": "fpga", "cdi": "example.com/fpga=f1"}]))
    with running_engine(site, path, devices=spec):
        await world.agent(engine=f"unix:{path}", add_devices=str(devices))
        job = replace(a_job(world, site, "echo /dev/fpga* $RM_CDI_DEVICES"), devices=("fpga",))
        assert await output(world, job) == "/dev/fpga1 example.com/fpga=f1"


@pytest.mark.night
async def test_an_image_for_another_architecture_is_rejected(world: World, site: Site):
    image = f"{site.registry}/foreign:1"
    site.push_for_architecture(image, "mips64le")
    await world.agent(engine=f"unix:{site.socket}")
    response = await start(world, world.job(image=image))
    assert response == Rejected(f"{image}: the image is not available for this node's CPU architecture", NO_IMAGE)


async def test_a_container_that_exceeds_its_memory_limit_is_reported_as_out_of_memory(world: World, site: Site):
    await world.agent(engine=f"unix:{site.socket}")
    job = a_job(
        world, site, "busybox dd if=/dev/zero of=/dev/null bs=200M count=1", requirements={"requiredMemoryMiB": 20}
    )
    await start(world, job)
    ended = await world.state(job, "exited")
    assert (ended.code, ended.reason.removeprefix("killed, probably ")) == (137, "out of memory (20 MiB)")


async def test_podman_gives_a_container_its_gpu_and_all_other_settings(world: World, site: Site, tmp_path: Path):
    """Each fake GPU is a /dev/null device node."""
    nodes = [{"path": f"/dev/nvidia{index}", "type": "c", "major": 1, "minor": 3} for index in range(2)]
    gpus = [{"name": name, "containerEdits": {"deviceNodes": [node]}} for name, node in zip(GPUS, nodes, strict=True)]
    devices, path = tmp_path / "nvidia.json", tmp_path / "gpus.sock"
    devices.write_text(json.dumps({"cdiVersion": "0.3.0", "kind": "nvidia.com/gpu", "devices": gpus}))
    code = """exec >/data/index.html 2>&1; echo /dev/nvidia* $A $PWD; busybox id -g; busybox touch /mnt/new
        echo $CUDA_VISIBLE_DEVICES $NVIDIA_DRIVER_CAPABILITIES $(busybox df -m /dev/shm | busybox awk 'END {print $2}')
        busybox cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null
        exec busybox httpd -f -p 80 -h /data"""
    volumes = {"/data": "data", "/mnt": f"{tmp_path}:ro"}
    with running_engine(site, path, isolate_network=True, devices=devices) as engine:
        await world.agent(engine=f"unix:{path}", shares=[str(tmp_path)])
        job = world.job(
            image=f"{site.registry}/shell:1",
            command=[code],
            env={"A": "b=c"},
            workingDir="/srv",
            container={"entrypoint": ["sh", "-c"], "network": "bridge", "user": "0:7", "volumes": volumes},
            readiness={"exec": ["busybox", "wget", "-q", "-O-", "http://127.0.0.1/"]},
            requirements={"requiredHostPorts": ["8101:80/tcp"], "requiredMemoryMiB": 96},
        )
        assert isinstance(await start(world, replace(job, devices=(GPUS[1],))), Applied)
        ready = await world.state(job, "ready", "exited")
        assert ready.alive, ready.reason
        fetch = ["nsenter", "--net", "--target", str(engine.pid), "busybox", "wget", "-q", "-O-"]
        page = await anyio.run_process([*fetch, "http://127.0.0.1:8101/"], check=False)
        await world.stop(job, grace=0)
        await world.state(job, "exited")
        await world.send(ForgetJob("f1", "f", "default", job.job, job.job_uid))
    lines = ["/dev/nvidia1 b=c /srv", "7", "touch: /mnt/new: Read-only file system", "0 compute,utility,video 96"]
    assert page.stdout.decode().splitlines() == [*lines, str(96 * 2**20)]


@pytest.mark.needs("catatonit")
@pytest.mark.parametrize("gpus", [(), (GPUS[0],)], ids=["docker-api", "native-api"])
async def test_podman_applies_the_container_options(world: World, site: Site, tmp_path: Path, gpus: tuple[str, ...]):
    devices, path = tmp_path / "nvidia.json", tmp_path / "options.sock"
    gpu = {"name": GPUS[0], "containerEdits": {"env": ["GPU=1"]}}
    devices.write_text(json.dumps({"cdiVersion": "0.3.0", "kind": "nvidia.com/gpu", "devices": [gpu]}))
    checks = {
        "busybox hostname": "db.internal",
        "busybox grep ldap /etc/hosts": "10.0.0.5 ldap",
        "busybox grep nameserver /etc/resolv.conf": "nameserver 10.0.0.53",
        "busybox df -m /dev/shm /scratch | busybox awk 'NR > 1 {print $2}'": "128 2",
        "busybox grep /scratch /proc/mounts | busybox grep -o nosuid,nodev,noexec": "nosuid,nodev,noexec",
        "ulimit -Sn; ulimit -Hn": "100 200",
        "busybox cat /proc/sys/net/core/somaxconn": "777",
        "busybox awk '/CapBnd|NoNewPrivs/ {print $2}' /proc/self/status": "0000000000001000 1",
        "busybox touch /x 2>&1": "touch: /x: Read-only file system",
        "test $$ != 1 && echo init": "init",
    }
    options = {
        "network": "bridge",
        "hostname": "db.internal",
        "extraHosts": {"ldap": "10.0.0.5"},
        "dns": ["10.0.0.53"],
        "shmMiB": 128,
        "tmpfs": {"/scratch": "size=2m,mode=1777"},
        "ulimits": {"nofile": {"soft": 100, "hard": 200}, "nproc": 1000},
        "sysctls": {"net.core.somaxconn": "777"},
        "capAdd": ["NET_ADMIN"],
        "capDrop": ["ALL"],
        "noNewPrivileges": True,
        "readOnly": True,
        "init": True,
        "stopSignal": "USR1",
    }
    code = "".join(f"echo $({check}); " for check in checks)
    code = f"trap 'exit 7' USR1; {code} echo done; busybox sleep 600 & wait"
    with running_engine(site, path, isolate_network=True, devices=devices):
        await world.agent(engine=f"unix:{path}", allowed=["NET_ADMIN"])
        job = a_job(world, site, code, container=options)
        assert isinstance(await start(world, replace(job, devices=gpus)), Applied)
        tail = await world.tail(job, lambda text: text.endswith(b"done\n") or b"rmctl:" in text)
        await world.stop(job)
        ended = await world.state(job, "exited")
    assert (tail.text.decode().splitlines(), ended.code) == ([*checks.values(), "done"], 7)
