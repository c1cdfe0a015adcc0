"""The work per job neither grows with the number of jobs nor creeps up between releases."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from unittest.mock import patch

import pytest

from benchmarks.one_thread import SingleThreadedServer
from rmctl.controllers.fleet import drains
from rmctl.controllers.kinds.drain.controller import DrainController
from rmctl.controllers.registry import CONTROLLERS
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.pauses import PAUSED
from tests.support.builders import a_bundle, a_job_entry
from tests.support.work import work_per_job

pytestmark = pytest.mark.slow

MAX_CALLS = {"start": 4270, "deletion": 2960, "member": 4400, "move": 21870}
"""A quarter above the counts of 0.5.0. They catch gross waste; `./dev bench` measures speed."""


@pytest.fixture
def a_server(tmp_path):
    numbers = count()
    with ExitStack() as servers:

        def start(nodes, **options):
            directory = tmp_path / str(next(numbers))
            server = servers.enter_context(closing(SingleThreadedServer(directory, nodes=nodes, **options)))
            server.run(2)
            server.delete()
            server.wait(1.0)
            return server

        yield start


def settle(server, step_seconds=0.1, heartbeats=()):
    quiet = 0
    while quiet < 3:
        if heartbeats:
            server.facts.heartbeats(heartbeats)
        server.wait(step_seconds)
        quiet = 0 if server.report() else quiet + 1
        server.store_responses()


def jobs_per_node(server):
    with server.store.read() as tx:
        return Counter(job.status.node for job in resources.list_all(tx, "job"))


def with_jobs_on_one_node(server, jobs):
    for first in range(0, jobs, 100):
        server.run(min(100, jobs - first))
    server.wait(1.0)
    ((node, placed),) = jobs_per_node(server).most_common(1)
    assert placed == jobs
    return node


def drain(server, node, **options):
    server.store.write(lambda tx: drains.request(tx, node, {}))
    settle(server, **options)


def start_members(server, members, bundles=1):
    with work_per_job(server, members * bundles) as work:
        for _ in range(bundles):
            server.create(1, count=members)
            assert server.report() == members
            server.store_responses()
    return work


def test_function_calls_stay_below_their_ceilings(a_server):
    server = a_server(10)
    with work_per_job(server, 32) as start:
        server.run(32)
    server.wait(1.0)
    with work_per_job(server, 32) as deletion:
        server.delete()
    member = start_members(server, 32)
    server.delete()
    node = with_jobs_on_one_node(server, 8)
    with work_per_job(server, 8) as move:
        drain(server, node)
    assert node not in jobs_per_node(server)
    measured = {"start": start.calls, "deletion": deletion.calls, "member": member.calls, "move": move.calls}
    assert {name: calls for name, calls in measured.items() if calls > MAX_CALLS[name]} == {}


@pytest.mark.parametrize("nodes", [10, 100])
def test_a_member_of_a_large_bundle_costs_little_more_than_one_of_a_small_bundle(a_server, nodes):
    small, large = start_members(a_server(nodes), 8, bundles=2), start_members(a_server(nodes), 64)
    assert large.calls <= 1.3 * small.calls


def test_each_sibling_adds_few_calls_to_the_start_and_the_deletion_of_a_member(a_server):
    def calls(members):
        server = a_server(10)
        start = start_members(server, members, bundles=64 // members)
        server.wait(1.0)
        with work_per_job(server, 64) as deletion:
            server.delete()
        return start.calls, deletion.calls

    start, deletion = ((large - small) / 32 for small, large in zip(calls(32), calls(64), strict=True))
    assert start < 3.5
    assert deletion < 2.5


def test_a_step_that_changes_nothing_does_not_copy_the_status(a_server):
    server = a_server(10)
    with patch.object(JobStatus, "model_copy", autospec=True, side_effect=JobStatus.model_copy) as copy:
        server.run(1)
        server.delete()
    assert copy.call_count <= 30


@pytest.mark.parametrize("jobs", [100, pytest.param(400, marks=[pytest.mark.night, pytest.mark.timeout(900)])])
def test_a_drain_takes_the_same_reconciles_per_job_however_many_are_queued(a_server, jobs):
    def reconciles_per_job(jobs):
        server = a_server(2)
        node = with_jobs_on_one_node(server, jobs)
        before = server.passes.reconcile_count
        drain(server, node, heartbeats=["node-0", "node-1"])
        assert node not in jobs_per_node(server)
        return (server.passes.reconcile_count - before) / jobs

    assert reconciles_per_job(jobs) <= 1.03 * reconciles_per_job(25)


def test_a_large_drain_does_not_read_all_of_its_jobs_after_every_move(a_server):
    observed = []

    class Counting(DrainController):
        def observe(self, resource, reader):
            observed.append(resource.ref)
            return super().observe(resource, reader)

    server = a_server(2, controllers=[Counting() if each.kind == "drain" else each for each in CONTROLLERS])
    node = with_jobs_on_one_node(server, 60)
    drain(server, node, heartbeats=["node-0", "node-1"], step_seconds=0.01)
    assert node not in jobs_per_node(server)
    assert len(observed) <= 30


def test_paused_jobs_at_the_head_of_the_queue_do_not_hold_up_the_others(a_server):
    server = a_server(2)
    node = with_jobs_on_one_node(server, 6)
    server.store.write(lambda tx: drains.request(tx, node, {}))
    server.wait(0.1)
    server.report()
    server.store_responses()

    def pause(tx):
        queued = [job for job in resources.list_all(tx, "job") if "for its turn" in job.status.move.reason]
        for job in sorted(queued, key=lambda job: job.uid)[:3]:
            resources.replace(tx, job, annotations={PAUSED: "debugging"})

    server.store.write(pause)
    settle(server)
    assert jobs_per_node(server)[node] == 3


def add(tx, feature, number):
    job, fields = a_job_entry("j", requirements={"requiredCapacity": 0.1}), {}
    if feature == "template":
        resources.create(tx, Ref("template", f"t{number}", "default"), {"command": job.pop("command")})
        job["template"] = f"t{number}"
    elif feature == "route":
        job["requirements"]["requiredHostPorts"] = [f"{10_000 + number}/tcp"]
        job["routes"] = [{"host": f"h{number}.example.com"}]
    else:
        job |= {"image": "db", "container": {"volumes": {"/data": "data"}}}
        fields = {"volumes": ["data"], "persistentVolumes": True}
    resources.create(tx, Ref("bundle", f"n{number}", "default"), a_bundle(job, pool="default", **fields))


def delete(tx, feature, number):
    for ref in (Ref("bundle", f"n{number}", "default"), Ref("template", f"t{number}", "default")):
        if resource := resources.find(tx, ref):
            resources.request_deletion(tx, resource)


def write_each(server, write, feature, numbers):
    server.clock.time += 0.02
    server.store.write_all([partial(write, feature=feature, number=number) for number in numbers])
    settle(server, step_seconds=1.0)  # long enough for the nodes' debounced reconciles


@pytest.mark.parametrize("feature", ["route", "template", "volume"])
@pytest.mark.parametrize(("few", "many"), [(10, 100), pytest.param(100, 1000, marks=pytest.mark.night)])
def test_adding_and_deleting_a_bundle_costs_the_same_beside_many_others(a_server, feature, few, many):
    """A node's reconcile reads its own jobs, so each node holds only ten."""
    nodes = [f"node-{number}" for number in range(many // 10 + 2)]
    server, costs = a_server(len(nodes), vcpu=1), []
    for others, extra in ((range(few), range(5000, 5005)), (range(few, many), range(6000, 6005))):
        server.facts.heartbeats(nodes)
        write_each(server, add, feature, others)
        for write in (add, delete):
            server.facts.heartbeats(nodes)
            with work_per_job(server, len(extra)) as work:
                write_each(server, write, feature, extra)
            costs += [work.calls, work.steps]
    beside_few, beside_many = costs[:4], costs[4:]
    assert [cost / base for base, cost in zip(beside_few, beside_many, strict=True)] == pytest.approx([1] * 4, abs=0.2)
