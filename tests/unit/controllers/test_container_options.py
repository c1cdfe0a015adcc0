"""Container options: validation, and their way from a manifest to each engine's API."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.agent.containers.podman import translate_settings
from rmctl.agent.errors import InvalidSpec
from rmctl.agent.jobs.containers import settings_of
from rmctl.agent.start_request import from_document, from_wire
from rmctl.api.agents.messages import command_to_wire
from rmctl.api.proto import agent_pb2 as wire
from rmctl.controllers.expansion import expand, run_fingerprint
from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_bundle, a_job_entry

EVERY_OPTION = {
    "hostname": "db.internal",
    "extraHosts": {"ldap": "10.0.0.5", "node": "host-gateway"},
    "dns": ["10.0.0.53"],
    "shmMiB": 128,
    "tmpfs": {"/run/": "", "/scratch": "size=1m,exec"},
    "ulimits": {"memlock": -1, "nofile": {"soft": 100, "hard": 200}},
    "sysctls": {"net.core.somaxconn": "777"},
    "capAdd": ["cap_chown", "CHOWN"],
    "capDrop": ["all"],
    "noNewPrivileges": True,
    "readOnly": True,
    "init": True,
    "stopSignal": "SIGQUIT",
}


def spec_of(**fields: Any) -> JobSpec:
    entry = a_job_entry("web") | {"image": "nginx"} | fields
    (job,) = expand("site", parse(BundleSpec, a_bundle(entry)), {})
    return job.spec


def start_of(spec: JobSpec) -> wire.Start:
    command = StartJob("default", "site.primary.web", "uid", "i1", "key", 1, spec, effect="e", fingerprint="f")
    return command_to_wire(command).start


@pytest.mark.parametrize(
    ("container", "problem"),
    [
        (
            {"capAdd": ["NET_ADMINS"]},
            'capAdd[0]: expected a Linux capability such as NET_ADMIN, or ALL; got "NET_ADMINS"',
        ),
        ({"capAdd": ["kill"], "capDrop": ["CAP_KILL"]}, 'capAdd: "KILL" is also listed in capDrop'),
        ({"sysctls": {"kernel.core_pattern": "|/x"}}, 'sysctls: "kernel.core_pattern" is not allowed'),
        ({"sysctls": {"net.x/../../kernel.panic": "1"}}, 'sysctls: "net.x/../../kernel.panic" is not allowed'),
        ({"sysctls": {"net.core.somaxconn": "1\n2"}}, 'sysctls: "net.core.somaxconn": expected a value on one line'),
        (
            {"sysctls": {"net.ipv4.ip_forward": "1"}, "network": "host"},
            "sysctls: cannot be combined with network: host",
        ),
        ({"ulimits": {"rtprio": 99}}, 'ulimits: "rtprio" is not allowed: expected one of core, memlock, nofile,'),
        ({"ulimits": {"nofile": -1}}, "ulimits: nofile must be from 0 to 1048576, got -1"),
        ({"ulimits": {"core": {"soft": -1, "hard": 5}}}, "ulimits: core: the soft limit -1 exceeds the hard limit 5"),
        ({"tmpfs": {"/x": "size=1m,dev"}}, 'tmpfs: "/x": the option "dev" is not allowed'),
        ({"tmpfs": {"/x": "rbind"}}, 'tmpfs: "/x": the option "rbind" is not allowed'),
        ({"tmpfs": {"//rmctl/.": ""}}, 'tmpfs: "//rmctl/." is reserved'),
        ({"tmpfs": {"/x/": ""}, "volumes": {"/x": "data"}}, 'tmpfs: "/x" is already the path of a volume'),
        ({"extraHosts": {"a b": "10.0.0.1"}}, "extraHosts: expected a host name"),
        ({"extraHosts": {"a": "fe80::1%\nx"}}, "extraHosts.a: expected an IP address or host-gateway"),
        ({"dns": ["dns.example"]}, 'dns[0]: expected an IP address, got "dns.example"'),
        ({"stopSignal": "STAHP"}, 'stopSignal: expected a signal such as INT, QUIT or RTMIN+3, got "STAHP"'),
        ({"aliases": ["db"], "network": "bridge"}, "aliases: cannot be combined with network: bridge"),
    ],
)
def test_an_invalid_option_is_rejected_with_its_field(container: dict[str, Any], problem: str) -> None:
    with pytest.raises(Invalid) as raised:
        spec_of(container=container)
    (error,) = raised.value.errors
    assert str(error).startswith(f"spec.jobs[0].container.{problem}")


def test_options_at_their_defaults_need_no_new_agent_and_restart_nothing() -> None:
    plain, explicit = spec_of(container={"user": "7"}), spec_of(container={"user": "7", "capAdd": [], "init": False})
    assert run_fingerprint(plain) == run_fingerprint(explicit)
    assert not explicit.needs_container_options
    assert from_wire(start_of(explicit)).to_document()["container"] == {"user": "7"}


@pytest.mark.parametrize("name", EVERY_OPTION)
def test_each_option_needs_a_new_agent_and_restarts_the_job(name: str) -> None:
    spec = spec_of(container={name: EVERY_OPTION[name]})
    assert "RM_AGENT_TOO_OLD_FOR_CONTAINER_OPTIONS" in start_of(spec).env
    assert run_fingerprint(spec) != run_fingerprint(spec_of(container={}))


def test_every_option_reaches_the_docker_api_and_the_podman_api() -> None:
    request = from_wire(start_of(spec_of(container=EVERY_OPTION)))
    assert from_document(request.to_document()) == request
    settings = settings_of(request, {}, [], "10.0.0.17")
    assert (settings["Hostname"], settings["StopSignal"]) == ("db.internal", "3")
    docker = {
        "ExtraHosts": ["ldap:10.0.0.5", "node:10.0.0.17"],
        "Dns": ["10.0.0.53"],
        "ShmSize": 128 * 2**20,
        "Tmpfs": {"/run": "noexec", "/scratch": "size=1m,exec"},
        "Ulimits": [{"Name": "memlock", "Soft": -1, "Hard": -1}, {"Name": "nofile", "Soft": 100, "Hard": 200}],
        "Sysctls": {"net.core.somaxconn": "777"},
        "CapAdd": ["CHOWN"],
        "CapDrop": ["ALL"],
        "SecurityOpt": ["no-new-privileges"],
        "ReadonlyRootfs": True,
        "Init": True,
    }
    assert {name: settings["HostConfig"][name] for name in docker} == docker
    podman = {
        "hostname": "db.internal",
        "hostadd": ["ldap:10.0.0.5", "node:10.0.0.17"],
        "dns_server": ["10.0.0.53"],
        "shm_size": 128 * 2**20,
        "mounts": [
            {"type": "tmpfs", "source": "tmpfs", "destination": "/run", "options": ["noexec"]},
            {"type": "tmpfs", "source": "tmpfs", "destination": "/scratch", "options": ["size=1m", "exec"]},
        ],
        "r_limits": [
            {"type": "memlock", "soft": 2**64 - 1, "hard": 2**64 - 1},
            {"type": "nofile", "soft": 100, "hard": 200},
        ],
        "sysctl": {"net.core.somaxconn": "777"},
        "cap_add": ["CHOWN"],
        "cap_drop": ["ALL"],
        "no_new_privileges": True,
        "read_only_filesystem": True,
        "init": True,
        "stop_signal": 3,
    }
    settings["HostConfig"]["DeviceRequests"] = []
    translated = translate_settings("i1", settings)
    assert {name: translated[name] for name in podman} == podman


@pytest.mark.parametrize(
    "options",
    [
        wire.ContainerOptions(sysctls={"kernel.panic": "1"}),
        wire.ContainerOptions(tmpfs={"/x": "suid"}),
        wire.ContainerOptions(ulimits={"rtprio": wire.Ulimit(soft=1, hard=1)}),
        wire.ContainerOptions(cap_add=["CAP_CAP_SYS_ADMIN"]),
    ],
)
def test_the_agent_validates_options_again(options: wire.ContainerOptions) -> None:
    start = start_of(spec_of())
    start.container.options.CopyFrom(options)
    with pytest.raises(InvalidSpec, match=r"^container: "):
        from_wire(start)
