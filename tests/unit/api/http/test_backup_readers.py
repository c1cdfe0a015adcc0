"""Which node reads a volume's backups. All agents reconnect after `rmctl resume server`, just before a restore."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.volumes import DataRequest, locate
from rmctl.api.http.problems import Problem
from rmctl.resources.kinds.node import NodeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.store import nodes, resources
from rmctl.store.maintenance import epochs
from tests.support.copies import COPY_DRIVERS
from tests.support.http_serving import serving

VOLUME = Ref("volume", "data", "default")


def choose(**states):
    def write(tx):
        resources.create(tx, VOLUME, {"backup": {"to": "/backups", "secret": "backup"}})
        for name, state in states.items():
            status = NodeStatus(phase="lost" if state == "lost" else "running")
            resources.create(tx, Ref("node", name), {"pool": "local"}, status=status)
            inventory = Inventory(1000, 1, 1024, name, drivers=COPY_DRIVERS)
            epoch = epochs.get_number(tx) - (state == "unheard since the restore")
            nodes.put_facts(tx, NodeFacts(name, "boot", inventory, tx.now, connected=state == "connected", epoch=epoch))
        return locate(tx, VOLUME, DataRequest(action="history"), lambda *_: "password")[1]

    with serving() as server:
        return server.store.write(write)


@pytest.mark.parametrize(
    ("a", "b"),
    [("reconnecting", "connected"), ("lost", "reconnecting"), ("unheard since the restore", "reconnecting")],
)
def test_the_node_that_is_most_likely_to_answer_is_chosen(a, b):
    assert choose(a=a, b=b) == "b"


def test_nodes_that_are_not_expected_back_are_not_waited_for():
    with pytest.raises(Problem, match="no connected node has restic"):
        choose(a="lost", b="unheard since the restore")
