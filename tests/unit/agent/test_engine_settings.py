"""Translation of a start request into the container engine's API settings."""

from __future__ import annotations

import pytest

from rmctl.agent.containers.podman import has_cpusets, translate_settings
from rmctl.agent.jobs.containers import settings_of
from rmctl.agent.start_request import Container
from tests.unit.agent.orders import an_order

GPU = "GPU-7c1e2f3a-1111-2222-3333-444455556666"


def test_a_container_gets_its_gpus_volumes_and_ports():
    container = Container(
        volumes={"/data": "db", "/log": "/var/log"}, inner_ports={"8101/tcp": 80}, network="bridge", user="7"
    )
    order = an_order(image="nginx", ports=("8101/tcp", "53/udp"), container=container, devices=(GPU, "sdi-1"))
    settings = settings_of(order, {"A": "b"}, ["/jobs/x:/rmctl", "/sockets/x:/run/rmctl:ro"], "10.0.0.7")
    host = settings["HostConfig"]
    assert (settings["Env"], settings["User"]) == (["A=b"], "7")
    assert host["Binds"] == [
        "/jobs/x:/rmctl:z",
        "/sockets/x:/run/rmctl:ro,z",
        "ch-1.primary.encode.db:/data",
        "/var/log:/log",
    ]
    assert host["PortBindings"] == {
        "80/tcp": [{"HostIp": "10.0.0.7", "HostPort": "8101"}],
        "53/udp": [{"HostIp": "10.0.0.7", "HostPort": "53"}],
    }
    assert host["DeviceRequests"] == [{"DeviceIDs": [GPU], "Capabilities": [["gpu"]]}]
    assert host["NetworkMode"] == "bridge"


@pytest.mark.parametrize(("configured", "inside"), [("www", "/rmctl/www"), ("/srv", "/srv"), (".", None)])
def test_the_working_directory_is_in_the_job_directory_or_in_the_image(configured: str, inside: str | None):
    settings = settings_of(an_order(image="nginx", working_dir=configured), {}, [], "localhost")
    assert settings.get("WorkingDir") == inside


def test_two_host_ports_can_map_to_one_container_port():
    order = an_order(image="nginx", ports=("80/tcp", "8101/tcp"), container=Container(inner_ports={"8101/tcp": 80}))
    assert settings_of(order, {}, [], "localhost")["HostConfig"]["PortBindings"] == {
        "80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "80"}, {"HostIp": "127.0.0.1", "HostPort": "8101"}]
    }


def test_a_container_with_a_memory_limit_gets_no_swap():
    settings = settings_of(an_order(image="nginx", memory_mib=64, devices=(GPU,)), {}, [], "localhost")
    limit = 64 * 1024 * 1024
    assert (settings["HostConfig"]["Memory"], settings["HostConfig"]["MemorySwap"]) == (limit, limit)
    assert translate_settings("i1", settings)["resource_limits"] == {"memory": {"limit": limit, "swap": limit}}


def test_both_apis_get_the_cpuset_and_the_memory_limit():
    settings = settings_of(an_order(image="nginx", memory_mib=1, devices=(GPU,)), {}, [], "localhost", "2-3")
    limits = {"memory": {"limit": 2**20, "swap": 2**20}, "cpu": {"cpus": "2-3"}}
    assert (settings["HostConfig"]["CpusetCpus"], translate_settings("i1", settings)["resource_limits"]) == (
        "2-3",
        limits,
    )


@pytest.mark.parametrize(
    ("rootless", "version", "manager", "controllers", "expected"),
    [
        (False, "v1", "cgroupfs", ["cpuset", "memory"], True),
        (False, "v2", "systemd", None, False),
        (True, "v2", "systemd", ["cpuset", "memory"], True),
        (True, "v2", "systemd", ["cpu", "memory", "pids"], False),
        (True, "v2", "cgroupfs", ["cpuset", "memory"], False),
        (True, "v1", "systemd", ["cpuset", "memory"], False),
    ],
)
def test_rootless_podman_needs_a_delegated_cpuset_controller(
    rootless: bool, version: str, manager: str, controllers: list[str] | None, expected: bool
):
    host = {"cgroupVersion": version, "cgroupManager": manager, "cgroupControllers": controllers}
    assert has_cpusets({"host": {**host, "security": {"rootless": rootless}}}) is expected


def test_only_the_agents_own_paths_are_relabelled_for_selinux_in_podmans_api():
    order = an_order(image="nginx", devices=(GPU,), container=Container(volumes={"/log": "/var/log:ro"}))
    spec = translate_settings("i1", settings_of(order, {}, ["/jobs/x:/rmctl", "/sockets/x:/run/rmctl:ro"], "localhost"))
    assert {mount["source"]: mount["options"] for mount in spec["mounts"]} == {
        "/jobs/x": ["rbind", "z"],
        "/sockets/x": ["rbind", "ro", "z"],
        "/var/log": ["rbind", "ro"],
    }


def test_the_grace_period_is_passed_to_the_engine():
    settings = settings_of(an_order(image="nginx", stop_grace_seconds=119.5, devices=(GPU,)), {}, [], "localhost")
    assert (settings["StopTimeout"], translate_settings("i1", settings)["stop_timeout"]) == (120, 120)
