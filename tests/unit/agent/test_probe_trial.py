"""The agent tries a changed probe on a real process, and blames it only if the old probe passes."""

from __future__ import annotations

import os
from pathlib import Path

import anyio
import pytest

from rmctl.agent.jobs.probe_trial import RETRY_SECONDS, try_probes
from rmctl.agent.start_request import Applied, CommandDeferred, Outcome, ProbeRequest
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.effect import PROBE_FAILED, PROBE_INCONCLUSIVE
from tests.support.supervised_node import a_node
from tests.support.waiting import until
from tests.unit.agent.orders import an_order

pytestmark = pytest.mark.anyio


async def test_a_trial_judges_the_probe_and_leaves_the_instance_alone(tmp_path: Path) -> None:
    outage = tmp_path / "outage"
    old = ProbeRequest(exec=("test", "!", "-e", str(outage)), period_seconds=3600)
    order = an_order(instance=f"trial-{os.getpid()}", command=("sleep", "600"), readiness=old)
    async with a_node(tmp_path) as node:
        await node.supervisor.start(order, {"TOKEN": "hunter2"})
        instance = node.supervisor.find(order.instance)

        async def trial(name: str, *argv: str) -> Outcome:
            probe = wire.Probe(exec=wire.Argv(argv=argv), period_seconds=0.01)
            return await try_probes(instance, wire.TryProbes(**{name: probe}))

        try:
            await anyio.to_thread.run_sync(until, lambda: instance.facts.state, lambda state: state == "ready")
            facts = instance.facts
            assert (
                await trial("readiness", "test", "${env.TOKEN}@${node.address}", "=", "hunter2@127.0.0.1") == Applied()
            )
            assert await trial("readiness", "sh", "-c", "test -e second || ! touch second") == Applied()
            problem = "the new liveness probe fails: false exited with code 1"
            assert await trial("liveness", "false") == CommandDeferred(problem, RETRY_SECONDS, PROBE_FAILED)
            outage.touch()
            assert (await trial("readiness", "false")).code == PROBE_INCONCLUSIVE
            assert instance.facts == facts
        finally:
            await instance.stop("stopped", "", 0)
            await node.exit_of(order.instance)


async def test_a_starting_instance_passes_only_if_its_old_probe_is_at_fault(tmp_path: Path) -> None:
    order = an_order(instance=f"stuck-{os.getpid()}", command=("sleep", "600"), readiness=ProbeRequest(exec=("false",)))
    async with a_node(tmp_path) as node:
        await node.supervisor.start(order, {})
        instance = node.supervisor.find(order.instance)

        async def trial(program: str) -> Outcome:
            probe = wire.Probe(exec=wire.Argv(argv=[program]), period_seconds=0.01)
            return await try_probes(instance, wire.TryProbes(readiness=probe))

        try:
            await anyio.to_thread.run_sync(until, lambda: instance.facts.state, lambda state: state == "running")
            assert await trial("true") == Applied()
            assert (await trial("false")).code == PROBE_INCONCLUSIVE
        finally:
            await instance.stop("stopped", "", 0)
            await node.exit_of(order.instance)
