"""Drives Nomad with the raw_exec driver, and without deployments or usage statistics, which would slow it down."""

from __future__ import annotations

import json
import os
import socket
import struct
import uuid
from collections.abc import Iterator, Sequence
from http.client import HTTPConnection
from typing import Any

from benchmarks.schedulers.meter import until
from benchmarks.schedulers.scheduler import JOB_VCPU, NODE_VCPU, SLEEP, HttpRequest, JobState, Scheduler

HOST = "127.0.0.1"
HTTP_PORT = 4646
RPC_PORT = HTTP_PORT + 1
MHZ_PER_VCPU = 1000
SERVER = {"server": {"enabled": True, "bootstrap_expect": 1, "heartbeat_grace": "1h", "event_buffer_size": 2000}}
CLIENT = {
    "client": {
        "enabled": True,
        "servers": [f"{HOST}:{RPC_PORT}"],
        "network_interface": "lo",
        "cpu_total_compute": NODE_VCPU * MHZ_PER_VCPU,
        "gc_max_allocs": 100_000,
        "options": {
            "driver.allowlist": "raw_exec",
            "fingerprint.denylist": "env_aws,env_azure,env_digitalocean,env_gce,consul,vault",
        },
    },
    "plugin": {"raw_exec": {"config": {"enabled": True}}},
}


class Nomad(Scheduler):
    def __init__(self) -> None:
        super().__init__()
        os.environ.update(NOMAD_ADDR=f"http://{HOST}:{HTTP_PORT}", NOMAD_CLI_SHOW_HINTS="0", CHECKPOINT_DISABLE="1")

    def start_server(self) -> None:
        self._start_agent("server", SERVER)
        until(lambda: self.serves("/v1/status/peers?stale") and self.get("/v1/status/leader?stale"), "a leader")
        until(lambda: self.serves("/v1/jobs"), "the server")

    def add_node(self, name: str) -> None:
        self._start_agent(name, CLIENT)
        until(lambda: self.serves("/v1/nodes") and name in self._ready_nodes(), f"node {name}", 0.2)

    def start_with_simulated_nodes(self, names: Sequence[str]) -> None:
        """Register nodes that never fetch their allocations."""
        self.start_server()
        until(lambda: self.get("/.well-known/jwks.json")["keys"], "the keyring", 0.2)
        for node in map(_simulated_node, names):
            _call("Node.Register", Node=node)
            _call("Node.UpdateStatus", NodeID=node["ID"], AuthToken=node["SecretID"], Status="ready")
        until(lambda: len(self._ready_nodes()) == len(names), "the simulated nodes", 0.2)

    def stop_commanding_nodes(self) -> None:
        """Nomad's nodes fetch their allocations, and the simulated ones never do."""

    def create_request(self, name: str, command: Sequence[str], count: int = 1) -> HttpRequest:
        task = {
            "Name": "main",
            "Driver": "raw_exec",
            "Config": {"command": command[0], "args": command[1:]},
            "Resources": {"CPU": round(JOB_VCPU * MHZ_PER_VCPU), "MemoryMB": 10},
            "LogConfig": {"MaxFiles": 2, "MaxFileSizeMB": 1},
        }
        group = {"Name": "main", "Count": count, "Tasks": [task], "EphemeralDisk": {"SizeMB": 10}}
        if command == SLEEP:
            group |= {"Update": {"MaxParallel": 0}, "Migrate": {"HealthCheck": "task_states", "MinHealthyTime": 10**9}}
        job = {"ID": name, "Type": "service" if command == SLEEP else "batch", "TaskGroups": [group]}
        return HttpRequest("POST", "/v1/jobs", {"Job": job})

    def submit(self, names: Sequence[str], command: Sequence[str]) -> None:
        self.send_concurrently([self.create_request(name, command) for name in names])

    def place_array(self, name: str, count: int) -> None:
        self.send(self.create_request(name, SLEEP, count))
        self.wait(name, count)

    def delete(self, names: Sequence[str]) -> None:
        self.run("nomad", "job", "stop", "-purge", "-detach", "-yes", *names)

    def delete_many(self, names: Sequence[str]) -> None:
        self.send_concurrently([HttpRequest("DELETE", f"/v1/job/{name}?purge=true") for name in names])

    def wait_until_deleted(self, prefix: str, count: int) -> None:
        """Poll, because purged allocations do not appear in the event stream."""

        def are_gone() -> bool:
            return not any(allocation["JobID"].startswith(prefix) for allocation in self.get("/v1/allocations"))

        until(are_gone, f"{count} {prefix} jobs to be purged", 0.1)

    def list_jobs(self) -> None:
        self.run("nomad", "job", "status")

    def allow_concurrent_moves(self, jobs: int) -> None:
        """Nomad has no limit across jobs."""

    def drain(self, node: str) -> None:
        self.run("nomad", "node", "drain", "-enable", "-detach", "-yes", self._ready_nodes()[node])

    def connect(self) -> HTTPConnection:
        return HTTPConnection(HOST, HTTP_PORT)

    def changes_path(self, position: str) -> str:
        return f"/v1/event/stream?topic=Allocation&index={position}"

    def parse_change(self, change: Any) -> Iterator[tuple[str, str, JobState]]:
        for event in change.get("Events", ()):
            allocation = event["Payload"]["Allocation"]
            phase = "completed" if allocation["ClientStatus"] == "complete" else allocation["ClientStatus"]
            yield str(change["Index"]), allocation["ID"], JobState(allocation["JobID"], allocation["NodeName"], phase)

    def _start_agent(self, name: str, role: dict[str, Any]) -> None:
        port = HTTP_PORT + 10 * len(self.daemons)
        settings = {
            "name": name,
            "data_dir": str(self.directory / name),
            "log_level": "WARN",
            "disable_update_check": True,
            "bind_addr": HOST,
            "advertise": dict.fromkeys(("http", "rpc", "serf"), HOST),
            "ports": {"http": port, "rpc": port + 1, "serf": port + 2},
            "consul": dict.fromkeys(("auto_advertise", "server_auto_join", "client_auto_join"), False),
            "limits": {"http_max_conns_per_client": 0, "rpc_max_conns_per_client": 0},
            "telemetry": {
                "collection_interval": "1h",
                "in_memory_collection_interval": "1h",
                "in_memory_retention_period": "2h",
            },
        }
        path = self.directory / f"{name}.json"
        path.write_text(json.dumps(settings | role))
        self.start_daemon(name, "nomad", "agent", "-config", str(path))

    def _ready_nodes(self) -> dict[str, str]:
        return {node["Name"]: node["ID"] for node in self.get("/v1/nodes") if node["Status"] == "ready"}


def _simulated_node(name: str) -> dict[str, Any]:
    return {
        "ID": str(uuid.uuid4()),
        "SecretID": str(uuid.uuid4()),
        "Name": name,
        "Datacenter": "dc1",
        "NodePool": "default",
        "Attributes": {"kernel.name": "linux", "nomad.version": "1.11.0", "driver.raw_exec": "1"},
        "Drivers": {"raw_exec": {"Detected": True, "Healthy": True}},
        "NodeResources": {
            "Cpu": {"CpuShares": NODE_VCPU * MHZ_PER_VCPU, "TotalCpuCores": 1, "ReservableCpuCores": [0]},
            "Memory": {"MemoryMB": 2**20},
            "Disk": {"DiskMB": 2**20},
            "Networks": [{"Mode": "host", "Device": "lo", "IP": HOST, "CIDR": f"{HOST}/32"}],
        },
    }


def _call(method: str, **arguments: object) -> None:
    """Call the server's RPC interface, since nodes cannot register over HTTP."""
    nomad_rpc, no_error = b"\x01", b"Error\xa0"
    header, body = {"ServiceMethod": method, "Seq": 1}, {"Region": "global", **arguments}
    with socket.create_connection((HOST, RPC_PORT)) as connection:
        connection.sendall(nomad_rpc + _msgpack(header) + _msgpack(body))
        response = connection.recv(65536)
    if no_error not in response:
        raise RuntimeError(f"{method} failed: {response[:300]!r}")


def _msgpack(value: Any) -> bytes:
    """Encode the few MessagePack types that a node's registration contains."""
    if isinstance(value, bool):
        return bytes([0xC2 + value])
    if isinstance(value, int):
        return b"\xce" + struct.pack(">I", value)
    size = struct.pack(">H", len(value))
    if isinstance(value, str):
        return b"\xda" + size + value.encode("ascii")
    if isinstance(value, list):
        return b"\xdc" + size + b"".join(map(_msgpack, value))
    return b"\xde" + size + b"".join(_msgpack(part) for entry in value.items() for part in entry)
