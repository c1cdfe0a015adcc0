"""The jobs that a node has rejected try it again once its agent is upgraded."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from rmctl.api.agents.hello import Welcomed, accept_hello
from rmctl.api.agents.messages import Hello
from rmctl.controllers.registry import WATCHES
from rmctl.resources.kinds.job import JobStatus, Refusal
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory
from rmctl.resources.records.effect import NO_PROGRAM, Effect, Rejected
from rmctl.store import effects, queue, resources
from rmctl.store.auth import node_credentials
from rmctl.store.db import tables
from rmctl.store.maintenance import epochs
from rmctl.store.store import Store
from tests.support.builders import POOL, a_job_spec, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.stores import bypass_writer

FIRST = Hello("old", "boot", Inventory(4000, 4, agent_version="0.7.0"), credential="c" * 43, join_token="t" * 43)
UPGRADED = replace(FIRST, inventory=replace(FIRST.inventory, agent_version="0.8.0"))
JOB = Ref("job", "b.primary.web", "default")


@pytest.mark.parametrize(("again", "avoided", "due"), [(UPGRADED, ["other"], True), (FIRST, ["old", "other"], False)])
def test_a_rejected_start_is_retried_immediately_after_an_agent_upgrade(
    again: Hello, avoided: list[str], due: bool
) -> None:
    clock = FakeClock()
    with closing(Store.in_memory(clock, WATCHES)) as store, bypass_writer(store) as tx:
        resources.create(tx, POOL, a_pool())
        node_credentials.issue_join(tx, FIRST.join_token, "old", pool="local", labels={})
        assert isinstance(accept_hello(tx, FIRST, epochs.get(tx), ""), Welcomed)
        refusals = tuple(Refusal(node=node, reason="too old", at=tx.now) for node in ("old", "other"))
        job = resources.replace_status(tx, resources.create(tx, JOB, a_job_spec()), JobStatus(refusals=refusals))
        start = effects.record(
            tx, job, Effect(key="start/1/1", kind="StartJob", provider="agents", target="old", request={})
        )
        effects.record_result(
            tx, effects.claim_one(tx, start, token=clock.token, lease=5), Rejected("too old", NO_PROGRAM)
        )
        tx.write(tables.queue.delete())

        assert isinstance(accept_hello(tx, again, epochs.get(tx), ""), Welcomed)
        assert [refusal.node for refusal in resources.get(tx, JOB).status.refusals] == avoided
        assert ("job" in {row.kind for row in queue.list_all(tx)}) is due
