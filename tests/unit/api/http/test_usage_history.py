"""The usage history keeps recent samples within its limits, and attributes them to the right job."""

from types import SimpleNamespace

import pytest

from rmctl.api.http import usage_history
from rmctl.api.http.usage_history import WINDOW_SECONDS, Point, UsageHistory
from rmctl.api.proto import agent_pb2 as wire
from rmctl.store import job_usage
from tests.support.fake_environment import FakeClock
from tests.support.stores import open_store

WEB = [SimpleNamespace(node="n1", id="a"), SimpleNamespace(node="n2", id="b")]


def samples(**cpu_by_instance):
    instances = [
        wire.InstanceUsage(instance_id=name, cpu_milli=cpu, memory_bytes=cpu * 10)
        for name, cpu in cpu_by_instance.items()
    ]
    return wire.Usage(instances=instances).SerializeToString()


@pytest.fixture
def record(tmp_path):
    clock, history = FakeClock(), UsageHistory()
    store = open_store(tmp_path, clock)

    def record(seconds, **by_node):
        clock.time += seconds
        store.write(lambda tx: job_usage.put_samples(tx, by_node))
        with store.read() as tx:
            history.record(tx)
        return [point._replace(at=clock.time - point.at) for point in history.points(WEB)]

    yield record
    store.close()


def test_points_average_the_instances_that_their_own_nodes_reported(record):
    record(0, n1=samples(a=100, other=900), n3=samples(b=900))
    assert record(15, n1=samples(a=100), n2=samples(b=300)) == [Point(15, 100, 1000), Point(0, 200, 2000)]


def test_silent_nodes_leave_a_gap_and_old_points_expire(record):
    record(0, n1=samples(a=100))
    assert record(WINDOW_SECONDS) == [Point(WINDOW_SECONDS, 100, 1000)]
    assert record(15, n1=samples(a=200)) == [Point(0, 200, 2000)]


def test_a_large_fleet_gets_a_shorter_history(record, monkeypatch):
    monkeypatch.setattr(usage_history, "MAX_BYTES", 2 * (len(samples(a=1)) + usage_history.BYTES_PER_NODE))
    points = [record(15, n1=samples(a=cpu)) for cpu in (1, 2, 3)][-1]
    assert [point.cpu_milli for point in points] == [2, 3]
