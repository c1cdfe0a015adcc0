"""Resource usage on the server: storing samples and totals, and showing them beside the requests."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

import httpx2
import pytest

from rmctl.api.agents.reports import AgentFacts
from rmctl.api.http.access.roles import ROOT
from rmctl.api.http.job_usage import read_usage
from rmctl.api.http.metrics.usage_metrics import CACHE_SECONDS_PER_INSTANCE, PoolUsageMetrics
from rmctl.api.http.services import Caller
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import instance_from_wire, instance_to_wire
from rmctl.controllers.providers.instance_reports import put_newer
from rmctl.resources.names import Ref
from rmctl.resources.quantities import MIB
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.resource_usage import Consumption
from rmctl.store import changes, job_usage, nodes, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.support.builders import a_job_spec
from tests.support.http_serving import ApiServer, serving

NAME = "b.primary.web"
WHY = f"namespaces/default/jobs/{NAME}/why"
LIMITED = "a-token-that-is-limited-to-one-project"
HEADER = ["RESOURCE", "REQUESTED", "CURRENT", "OVERALL"]


@pytest.fixture
def served() -> Iterator[ApiServer]:
    with serving(tokens={LIMITED: Caller("eve", "viewer", projects=frozenset({"team-b"}))}) as server:
        server.put_pool()
        yield server


def a_running_job(served: ApiServer, *instance_ids: str, project: str = "default", **needs: object) -> list[Instance]:
    def create(tx: Tx) -> list[Instance]:
        ref, spec = Ref("job", NAME, project), a_job_spec()
        requirements = {**spec["requirements"], "requiredCapacity": 0.5, "requiredMemoryMiB": 64, **needs}
        uid = resources.create(tx, ref, {**spec, "requirements": requirements}).uid
        ledger.set_capacity(tx, "node-a", "local", {"vcpu": (4000, 4000), "cores": (4, 4), "memory": (1024, 1024)})
        for name in instance_ids:
            ledger.reserve(tx, Allocation(f"{uid}:{name}", uid, ref, name, "local", "node-a", 500, memory_mib=64))
            nodes.put_instance(tx, Instance(uid, name, "primary", "node-a", 1, "running"))
        return list(nodes.list_instances(tx, uid=uid))

    return served.store.write(create)


def a_sample(instance_id: str, cpu_milli: int = 250, mib: int = 20, **fields: int) -> wire.InstanceUsage:
    consumption = wire.Consumption(cpu_seconds=12, peak_memory_bytes=2 * mib * MIB)
    return wire.InstanceUsage(
        instance_id=instance_id, cpu_milli=cpu_milli, memory_bytes=mib * MIB, consumption=consumption, **fields
    )


def report(served: ApiServer, *samples: wire.InstanceUsage, node: str = "node-a") -> None:
    facts = AgentFacts(served.store)
    facts.add_samples(node, wire.Usage(instances=samples).SerializeToString())
    facts.heartbeats([node])


def end(served: ApiServer, instance: Instance, cpu_seconds: float, peak_mib: int) -> None:
    ended = replace(instance, state="exited", code=0, cpu_seconds=cpu_seconds, peak_memory_bytes=peak_mib * MIB)
    received = instance_from_wire(instance_to_wire(ended), "node-a", now=0.0)

    def write(tx: Tx) -> None:
        known = next(known for known in nodes.list_instances(tx, uid=instance.uid) if known.id == instance.id)
        put_newer(tx, received, known)

    served.store.write(write)


def usage_section(served: ApiServer) -> tuple[str, list[list[str]]] | None:
    sections = served.get(WHY)["details"]
    return next(((section["title"], section["rows"]) for section in sections if section["id"] == "usage"), None)


def test_samples_add_no_revision_and_enqueue_nothing(served: ApiServer) -> None:
    a_running_job(served, "i1")

    def state() -> object:
        with served.store.read() as tx:
            return changes.head(tx), queue.list_all(tx)

    before = state()
    report(served, a_sample("i1"))
    assert (state(), len(served.get("jobs/usage")["items"])) == (before, 1)


def test_the_report_shows_usage_beside_the_requests_and_keeps_the_totals(served: ApiServer) -> None:
    first, second = a_running_job(served, "i1", "i2")
    assert usage_section(served) is None
    report(served, a_sample("i1", 100, 10), a_sample("i2", 300, 30))
    assert usage_section(served) == (
        "Usage (average of 2 instances)",
        [
            HEADER,
            ["CPU", "0.5 vCPU", "0.2 vCPU", "24s of CPU time"],
            ["Memory", "64.0 MiB", "20.0 MiB", "peak 60.0 MiB"],
        ],
    )
    for _resent in range(2):
        end(served, first, 15, 25)
    end(served, second, 30, 61)
    assert usage_section(served) == (
        "Usage",
        [HEADER, ["CPU", "0.5 vCPU", "-", "45s of CPU time"], ["Memory", "64.0 MiB", "-", "peak 61.0 MiB"]],
    )


def test_the_report_shows_requested_gpus_whether_or_not_they_are_measured(served: ApiServer) -> None:
    (instance,) = a_running_job(served, "i1", devices=[{"class": "gpu", "count": 2}, {"class": "fpga", "count": 1}])
    report(served, a_sample("i1"))
    assert usage_section(served)[1][3:] == [["GPU", "2 gpu", "-", "-"]]
    report(served, a_sample("i1", gpu_milli=870, gpu_memory_bytes=MIB))
    assert usage_section(served)[1][3:] == [["GPU", "2 gpu", "0.87 gpu, 1.0 MiB GPU memory", "-"]]
    end(served, instance, 3, 5)
    assert usage_section(served)[1][3:] == [["GPU", "2 gpu", "-", "-"]]


def test_the_totals_outlive_the_node_and_are_deleted_with_the_job(served: ApiServer) -> None:
    (instance,) = a_running_job(served, "i1")
    report(served, a_sample("i1"))
    end(served, instance, 3, 5)
    served.store.write(lambda tx: nodes.drop_facts(tx, "node-a"))
    with served.store.read() as tx:
        assert (job_usage.read_samples(tx), job_usage.list_consumption(tx)) == (
            {},
            {instance.uid: Consumption(3, 5 * MIB)},
        )
    served.store.write(lambda tx: resources.request_deletion(tx, resources.by_uid(tx, instance.uid)))
    served.store.write(
        lambda tx: (job := resources.by_uid(tx, instance.uid)) and resources.replace(tx, job, finalizers=())
    )
    with served.store.read() as tx:
        assert job_usage.list_consumption(tx) == {}


def test_outdated_samples_and_those_from_another_node_are_ignored(served: ApiServer) -> None:
    a_running_job(served, "i1")
    report(served, a_sample("i1"), node="node-b")
    assert served.get("jobs/usage")["items"] == []
    report(served, a_sample("i1"))
    with served.store.read() as tx:
        assert len(read_usage(tx)) == 1
        tx.now += job_usage.MAX_SAMPLE_AGE_SECONDS + 1
        assert read_usage(tx) == {}


def test_the_route_lists_one_project_or_all_that_the_caller_can_see(served: ApiServer) -> None:
    (instance,) = a_running_job(served, "i1")
    a_running_job(served, "i2", project="team-b")
    report(served, a_sample("i1", gpu_milli=870, gpu_memory_bytes=1024), a_sample("i2"))
    assert served.get("jobs/usage", project="default")["items"] == [
        {
            "project": "default",
            "name": NAME,
            "uid": instance.uid,
            "instances": 1,
            "requested": {"vcpu": 0.5, "memoryBytes": 64 * MIB},
            "used": {"vcpu": 0.25, "memoryBytes": 20 * MIB, "gpu": 0.87, "gpuMemoryBytes": 1024},
            "cpuSeconds": 12,
            "peakMemoryBytes": 40 * MIB,
        }
    ]
    assert len(served.get("jobs/usage")["items"]) == 2
    limited = httpx2.get(
        f"http://127.0.0.1:{served.port}{ROOT}/jobs/usage",
        headers={"Authorization": f"Bearer {LIMITED}"},
        trust_env=False,
    )
    assert [item["project"] for item in limited.json()["items"]] == ["team-b"]


def test_the_metrics_show_usage_per_pool_and_per_job(served: ApiServer) -> None:
    a_running_job(served, "i1", "i2")
    report(served, a_sample("i1"), a_sample("i2"))
    assert {
        'rm_pool_used_vcpus{pool="local"} 0.5',
        'rm_pool_requested_vcpus{pool="local"} 1.0',
        'rm_pool_used_gpus{pool="local"} 0.0',
    } <= set(served.client.get("/metrics").text.splitlines())
    labels = f'{{name="{NAME}",pool="local",project="default"}}'
    lines = [line for line in served.client.get("/metrics/jobs").text.splitlines() if not line.startswith("#")]
    assert {name: float(value) for name, value in (line.split(labels) for line in lines)} == {
        "rm_job_used_vcpus": 0.5,
        "rm_job_requested_vcpus": 1.0,
        "rm_job_used_memory_bytes": 40 * MIB,
        "rm_job_requested_memory_bytes": 128 * MIB,
        "rm_job_cpu_seconds_total": 24,
        "rm_job_peak_memory_bytes": 40 * MIB,
    }


def test_a_new_sample_refreshes_the_job_page(served: ApiServer) -> None:
    a_running_job(served, "i1")
    report(served, a_sample("i1", 250))
    page = served.client.get(f"/ui/job/{NAME}", headers={"Accept": "text/html"})
    report(served, a_sample("i1", 437))
    refreshed = served.client.get(
        f"/ui/job/{NAME}", headers={"Accept": "text/html", "If-None-Match": page.headers["etag"]}
    )
    assert ("0.25 vCPU" in page.text, "0.437 vCPU" in refreshed.text) == (True, True)


def test_the_pool_metrics_are_cached_in_proportion_to_the_number_of_instances(served: ApiServer) -> None:
    a_running_job(served, "i1", "i2")
    metrics, start = PoolUsageMetrics(), time.time()

    def used_vcpus(cpu_milli: int, instances: float) -> float:
        report(served, a_sample("i1", cpu_milli), a_sample("i2", 0))
        with served.store.read() as tx:
            tx.now = start + instances * CACHE_SECONDS_PER_INSTANCE
            return next(metrics.read(tx)).samples[0].value

    assert [used_vcpus(100, 0), used_vcpus(200, 1.5), used_vcpus(300, 2.5)] == [0.1, 0.1, 0.3]
