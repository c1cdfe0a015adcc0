"""`./dev suite overload`: oversized requests against a real server under a 2 GB memory cap.

Each request must return its expected status, no concurrent write may wait for 2 seconds, and a job that stops on
disconnect must keep its process. The cases of a user who is limited to one project have tighter bounds.
Prints a table, and exits with 1 on a miss. Arguments select cases by substring.
"""

from __future__ import annotations

import json
import math
import os
import resource
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

import httpx2

from rmctl.api.http.middleware import PROXY
from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import COMMAND, Fleet, a_fleet
from tests.support.http_serving import API, a_document
from tests.support.waiting import until

MEMORY_BYTES = 2 * 1024**3
MAX_WAIT_SECONDS = 2.0
MAX_REJECTION_SECONDS = 1.0
MAX_REJECTION_MIB = 100
CPU_TOLERANCE_SECONDS = 0.03
PROBE_INTERVAL_SECONDS = 0.05
WITNESS = f"{API}/jobs/witness.primary.main"
ROW = "{:<44} {:>8} {:>7} {:>9} {:>9} {:>11} {:>11} {:>9} {:>9}  {}"


class Case(NamedTuple):
    name: str
    route: str
    body: Callable[[], Any]
    """A list is the documents of a batch."""
    status: int
    at_most_the_cpu_of: str = ""
    """For an invalid request, an earlier valid one to compare with. The rejection must also arrive within a second."""
    role: str = ""
    """If set, a limited user sends the request. It may take a second of CPU time, delay a write by a second, and add
    100 MiB to the idle server's memory."""


def bundles(name: str, number: int, **entry: Any) -> Callable[[], list[dict[str, Any]]]:
    """The jobs do not fit on any node, so that the machine is not flooded with processes."""
    job = a_job_entry("main", requirements={"requiredCapacity": 1000}, **{"command": ["true"]} | entry)
    return lambda: [a_document(name=f"{name}-{at}", spec=a_bundle(job, pool="default")) for at in range(number)]


def templates(number: int, program: str) -> Callable[[], list[dict[str, Any]]]:
    return lambda: [a_document("template", f"t-{at}", {"command": [program]}) for at in range(number)]


def unclosed(repeats: int) -> Callable[[], list[dict[str, Any]]]:
    return bundles(f"unclosed-{repeats}", 1, env={"A": "${" * repeats})


def unknown_fields(number: int) -> dict[str, int]:
    return {f"k{at}": 1 for at in range(number)}


def with_ports(number: int) -> Callable[[], list[dict[str, Any]]]:
    ports = [f"{2 * at + 1024}-{2 * at + 1025}/tcp" for at in range(number)]
    return lambda: [a_document("template", "t", {"requirements": {"requiredHostPorts": [*ports, "1025/tcp"]}})]


def with_routes(bundle_count: int, job_count: int, *, hosts: bool = False) -> Callable[[], list[dict[str, Any]]]:
    """Each job has 200 routes, which differ in their path or host."""

    def route(name: str) -> dict[str, Any]:
        claim = {"host": f"{name}.example.com"} if hosts else {"host": "big.example.com", "path": f"/{name}"}
        return claim | {"tls": False}

    def job(bundle: int, number: int) -> dict[str, Any]:
        routes = [route(f"r{bundle}-{number}-{at}") for at in range(200)]
        return a_job_entry(f"j{number}", routes=routes, requirements={"requiredHostPorts": [f"{19000 + number}/tcp"]})

    return lambda: [
        a_document(name=f"r{at}", spec=a_bundle(*(job(at, number) for number in range(job_count)), pool="default"))
        for at in range(bundle_count)
    ]


def numbers_as_snapshots() -> dict[str, Any]:
    return {"action": "restore", "snapshots": unknown_fields(300_000)}


SMALL, LARGE = "plan, 3 bundles of 1 job", "plan, 200 bundles of 1 job"
OPERATION, CONTROL = "volumes/a.primary.b/operation", "jobs/a.primary.b/control"
HANGUP, COMPOSE = "limited: plan after 4 hangups", "validate, 20,000 unknown keys in x-rmctl"
CASES = (
    Case("limited: plan, 1,000 paths", "plan", with_routes(1, 5), 422, role="viewer"),
    Case("limited: apply, 3,000 paths", "batch", with_routes(1, 15), 422, role="operator"),
    Case("limited: apply, 3,000 hosts", "batch", with_routes(1, 15, hosts=True), 422, role="operator"),
    Case("limited: apply, 12,800 paths", "batch", with_routes(1, 64), 422, role="operator"),
    Case("limited: plan, 12,800 paths", "plan", with_routes(1, 64), 422, role="viewer"),
    Case("limited: plan, 300 bundles of 200 hosts", "plan", with_routes(300, 1, hosts=True), 422, role="viewer"),
    Case("limited: plan, 300,000 empty routes", "plan", bundles("a", 1, routes=[{}] * 300_000), 422, role="viewer"),
    Case(
        "limited: plan, 400,000 numbers in command", "plan", bundles("a", 1, command=[1] * 400_000), 422, role="viewer"
    ),
    Case("limited: restore, 300,000 numbers", "bundles/a/operation", numbers_as_snapshots, 422, role="operator"),
    Case(HANGUP, "plan", bundles("a", 1), 200, role="viewer"),
    Case("plan, 1 unknown field", "plan", bundles("a", 1, k=1), 422),
    Case(SMALL, "plan", bundles("a", 3), 200),
    Case(LARGE, "plan", bundles("a", 200), 200),
    Case("plan, 50 unknown fields", "plan", bundles("a", 1, **unknown_fields(50)), 422, SMALL),
    Case("apply, 50 unknown fields", "batch", bundles("a", 1, **unknown_fields(50)), 422, SMALL),
    Case("plan, 20,000 unknown fields", "plan", bundles("a", 1, **unknown_fields(20_000)), 422, LARGE),
    Case("plan, 50,000 wrong items", "plan", bundles("a", 1, coLocateWith=[1] * 50_000), 422, LARGE),
    Case("plan, 15,000 port ranges", "plan", with_ports(15_000), 422, LARGE),
    Case("control, 3,000 unknown fields", CONTROL, lambda: unknown_fields(3000), 422, LARGE),
    Case("operation, 200,000 unknown fields", OPERATION, lambda: unknown_fields(200_000), 422, LARGE),
    Case("operation, an action of 4 MB", OPERATION, lambda: {"action": "x" * 4_000_000}, 422, LARGE),
    Case("plan, 100 bundles of 64 jobs", "plan", bundles("a", 100, count=64), 200),
    Case("plan, 1,000 bundles of 64 jobs", "plan", bundles("a", 1000, count=64), 413),
    Case("plan, 10,000 bundles of 64 jobs", "plan", bundles("a", 10_000, count=64), 400),
    Case("apply, 1,000 bundles of 64 jobs", "batch", bundles("a", 1000, count=64), 413),
    Case("apply, 10,000 bundles of 64 jobs", "batch", bundles("a", 10_000, count=64), 400),
    *(Case(f'plan, "${{" x {n:,}', "plan", unclosed(n), 200) for n in (5000, 10_000, 20_000, 50_000)),
    *(Case(f'plan, "${{" x {n:,}', "plan", unclosed(n), 422) for n in (100_000, 200_000)),
    Case('apply, "${" x 50,000', "batch", unclosed(50_000), 200),
    Case('apply, "${" x 500,000', "batch", unclosed(500_000), 422),
    Case("apply, 50,000 bundles of 1 job", "batch", bundles("b", 50_000), 413),
    Case("apply, 5,000 bundles of 1 job", "batch", bundles("b", 5000), 200),
    Case("apply, 5,000 templates", "batch", templates(5000, "true"), 200),
    Case("apply, 5,000 changed templates", "batch", templates(5000, "false"), 200),
    Case("apply, 160 bundles of 64 jobs", "batch", bundles("c", 160, count=64), 200),
)
"""Cases with a memory bound come first, because the peak never falls. Successful applies come last, because the server
keeps reconciling their jobs afterwards."""
OVERSIZED_PLANS = (with_routes(1, 64), with_routes(300, 1, hosts=True))
VALID_PLANS = [bundles("a", 100, count=64)] * 2
"""They would keep all of their user's threads busy. The faster the host, the more memory they take before the hangup,
so the bound for rejections does not apply to them."""


def main(words: list[str]) -> int:
    print(
        ROW.format(
            "request", "KB", "status", "took", "CPU", "write wait", "CPU in wait", "peak RSS", "over idle", "result"
        )
    )
    results = list(run([case for case in CASES if not words or any(word in case.name for word in words)]))
    if not words or any(word in COMPOSE for word in words):
        results.append(validate_compose_file())
    return 0 if results and all(results) else 1


def run(cases: list[Case]) -> Iterator[bool]:
    with a_fleet() as fleet:
        # glibc reserves 64 MB of address space per thread arena, which the cap would count although it is not memory.
        fleet.environment["MALLOC_ARENA_MAX"] = "2"
        server = fleet.server().popen
        resource.prlimit(server.pid, resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
        fleet.agent("node-a")
        with connect(fleet) as client:
            witness, cpu = start_witness(client), {}
            idle_mib = memory_mib(server.pid, "VmRSS")
            for case in cases:
                body, headers = encode(case.body()), log_in(client, case.role)
                valid_mib = abandon_plans(client, headers, server.pid) if case.name == HANGUP else 0
                with WriteProbe(fleet, server.pid) as probe:
                    start, cpu_before = time.monotonic(), cpu_seconds(server.pid)
                    status = post(client, case.route, body, headers)
                    elapsed, cpu[case.name] = time.monotonic() - start, cpu_seconds(server.pid) - cpu_before
                # The process's CPU time has a resolution of 10 ms, and includes the probe's writes.
                cpu_limit = cpu.get(case.at_most_the_cpu_of, math.inf) + CPU_TOLERANCE_SECONDS
                peak_mib = memory_mib(server.pid, "VmHWM")
                max_wait = MAX_REJECTION_SECONDS if case.role else MAX_WAIT_SECONDS
                misses = [
                    *(cost_misses(cpu[case.name], peak_mib - idle_mib - valid_mib) if case.role else []),
                    *([f"expected {case.status}"] if status != case.status else []),
                    *(["a write was blocked"] if probe.longest >= max_wait else []),
                    *(["costs more than a valid request"] if cpu[case.name] > cpu_limit else []),
                    *(["rejected slowly"] if case.at_most_the_cpu_of and elapsed > MAX_REJECTION_SECONDS else []),
                    *(["a write failed"] if probe.failed else []),
                    *(["the job was interrupted"] if attempt_of(client) != witness else []),
                ]
                cells = (
                    f"{len(body) // 1000:,}",
                    status,
                    f"{elapsed:.2f} s",
                    f"{cpu[case.name]:.2f} s",
                    f"{probe.longest:.2f} s",
                    f"{probe.cpu:.2f} s",
                    f"{peak_mib} MiB",
                    f"{peak_mib - idle_mib} MiB",
                )
                yield report(case.name, cells, misses)


def abandon_plans(client: httpx2.Client, headers: dict[str, str], pid: int) -> int:
    """Hang up on each plan after a second. Return the MiB that the valid ones have added to the peak."""
    for plan in OVERSIZED_PLANS:
        post(client, "plan", encode(plan()), headers, timeout_seconds=1)
    before = memory_mib(pid, "VmHWM")
    for plan in VALID_PLANS:
        post(client, "plan", encode(plan()), headers, timeout_seconds=1)
    return memory_mib(pid, "VmHWM") - before


def validate_compose_file() -> bool:
    """This runs in the client, where unknown keys are a warning.

    Reading this much YAML takes seconds, so the CPU bound applies to the time beyond that of a valid file with the same
    keys. Both run concurrently on one CPU, so that a change in its speed affects them alike.
    """

    def validate(section: str, keys: int) -> tuple[int, float, int]:
        extension = "".join(f"      {key}: 1\n" for key in unknown_fields(keys))
        path = fleet.directory / f"compose.{section}.yaml"
        path.write_text(f"name: a\nservices:\n  web:\n    image: web:1\n    {section}:\n{extension}")
        command, peak_mib = [*COMMAND, "validate", "-f", str(path)], 0
        with subprocess.Popen(
            command, env=fleet.environment, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT
        ) as process:
            os.sched_setaffinity(process.pid, {min(os.sched_getaffinity(0))})
            # `ru_maxrss` would include this process's memory, which the child has until its exec.
            with suppress(KeyError):  # it has exited
                while True:
                    time.sleep(0.01)
                    peak_mib = memory_mib(process.pid, "VmHWM")
            cpu = cpu_seconds(process.pid)
        return process.returncode, cpu, peak_mib

    with a_fleet() as fleet, ThreadPoolExecutor() as pool:
        _, _, idle_mib = validate("x-rmctl", 1)
        (_, valid_cpu, _), (code, cpu, peak_mib) = pool.map(partial(validate, keys=20_000), ("x-other", "x-rmctl"))
        size = (fleet.directory / "compose.x-rmctl.yaml").stat().st_size
    cells = (size // 1000, code, "", f"{cpu:.2f} s", "", "", f"{peak_mib} MiB", f"{peak_mib - idle_mib} MiB")
    return report(
        COMPOSE, cells, [*(["expected 2"] if code != 2 else []), *cost_misses(cpu - valid_cpu, peak_mib - idle_mib)]
    )


def cost_misses(cpu: float, added_mib: int) -> Iterator[str]:
    if cpu >= MAX_REJECTION_SECONDS:
        yield "too much CPU time"
    if added_mib >= MAX_REJECTION_MIB:
        yield "too much memory"


def report(name: str, cells: tuple[object, ...], misses: list[str]) -> bool:
    print(ROW.format(name, *cells, f"MISS: {', '.join(misses)}" if misses else "ok"), flush=True)
    return not misses


def encode(content: Any) -> bytes:
    return json.dumps({"documents": content} if isinstance(content, list) else content, separators=(",", ":")).encode()


def log_in(client: httpx2.Client, role: str) -> dict[str, str]:
    """Return the headers of a user who is limited to one project. On the socket, only proxied requests use tokens."""
    if not role:
        return {}
    issued = client.post(f"{API}/tokens/users", json={"name": role, "role": role, "projects": ["default"]})
    headers = {"Authorization": f"Bearer {issued.json()['token']}", PROXY.decode(): "listener"}
    assert "rmctl-limited" in client.get(WITNESS, headers=headers).headers
    return headers


def connect(fleet: Fleet) -> httpx2.Client:
    transport = httpx2.HTTPTransport(uds=str(fleet.directory / "rmctl.sock"), verify=False)
    return httpx2.Client(transport=transport, base_url="http://rmctl", timeout=120)


def start_witness(client: httpx2.Client) -> object:
    """Starts a job that its agent will stop if heartbeats go unanswered."""
    job = a_job_entry("main", command=["sleep", "10000"], onDisconnect="stop", requirements={"requiredCapacity": 0.1})
    document = a_document(name="witness", spec=a_bundle(job, pool="default"))
    client.post(f"{API}/bundles", json=document).raise_for_status()
    until(lambda: client.get(WITNESS).json().get("status", {}).get("phase") == "running")
    return attempt_of(client)


def attempt_of(client: httpx2.Client) -> object:
    status = client.get(WITNESS).json()["status"]
    return status["phase"], status.get("attempt"), status.get("pid")


def post(client: httpx2.Client, route: str, body: bytes, headers: dict[str, str], timeout_seconds: float = 120) -> int:
    """Returns the response's status code, or 0 if there was no response."""
    headers = headers | {"Content-Type": "application/json"}
    try:
        return client.post(f"{API}/{route}", content=body, headers=headers, timeout=timeout_seconds).status_code
    except httpx2.TransportError:
        return 0


def memory_mib(pid: int, field: str) -> int:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields[field].split()[0]) // 1024


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class WriteProbe:
    """Keeps changing a label, and records the latency of the slowest write.

    `cpu` is the server's CPU time during that write. A value far below `longest` indicates a busy machine.
    """

    def __init__(self, fleet: Fleet, pid: int) -> None:
        self._pid = pid
        self.cpu = 0.0
        self._fleet = fleet
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self.longest = 0.0
        self.failed = False

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._done.set()
        self._thread.join()

    def _write(self) -> None:
        headers = {"Content-Type": "application/merge-patch+json"}
        with connect(self._fleet) as client:
            while True:
                is_last, start, cpu = self._done.is_set(), time.monotonic(), cpu_seconds(self._pid)
                patch = {"metadata": {"labels": {"probe": str(time.monotonic_ns())}}}
                try:
                    client.patch(f"{API}/bundles/witness", json=patch, headers=headers).raise_for_status()
                except httpx2.HTTPError:
                    self.failed = True
                waited = time.monotonic() - start
                if waited > self.longest:
                    self.longest, self.cpu = waited, cpu_seconds(self._pid) - cpu
                if is_last:
                    return
                self._done.wait(PROBE_INTERVAL_SECONDS)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
