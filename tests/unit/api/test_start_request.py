"""Start request formats that other versions read: the effect, the protobuf message and the agent's record."""

from __future__ import annotations

import json
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from rmctl.agent.start_request import from_wire
from rmctl.api.agents.messages import command_to_wire
from rmctl.controllers.kinds.job.core import effects
from rmctl.controllers.kinds.job.core.instances import InstanceId
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections, NodeStream
from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.job import Clock, JobStatus, Run
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect, EffectRecord
from tests.support.job_stage import START, UID, a_job

INSTANCE = InstanceId(UID, 2, 3)
DIGEST = f"sha256:{'a' * 64}"


def minimal() -> Effect:
    return effects.start(a_job(), INSTANCE, "node-a")


def full() -> Effect:
    web = [{"job": "ch/primary/api", "address": "10.0.0.2", "port": 80}]
    job = a_job(
        JobStatus(next_node="node-a", image_digest=DIGEST, schedule=Clock(run=Run(time=START))),
        image="registry.test/web:1",
        container={"network": "host", "user": "app", "pull": "always", "login": {"secret": "s", "key": "login"}},
        command=["serve", "${job.db.address}", "${run.time}", "${param.share}"],
        workingDir="sub",
        env={"A": "b"},
        secretEnv={"TOKEN": {"secret": "s", "key": "token"}},
        parameters={"share": 0.5, "whole": 2.0, "on": True},
        readiness={"tcp": 8101},
        liveness={"exec": ["true"]},
        onDisconnect="stop",
        member=2,
        priority=7,
        reloadSignal="HUP",
        requirements={"requiredCores": 1, "requiredMemoryMiB": 64, "requiredHostPorts": ["8101/tcp"]},
        peers={"db": [{"job": "ch/primary/db", "address": "10.0.0.1"}], "api.all": web, "api.ready": web},
        files={
            "all": {"digest": "d", "fill": True, "each": "api"},
            "ready": {"digest": "d", "fill": True, "each": "api", "ready": True},
            "key": {"secret": "s", "key": "file"},
        },
    )
    start = effects.start(job, INSTANCE, "node-a", ("gpu0", "gpu1"), 0, key="target", takes_over=True)
    return effects.prepare(start, INSTANCE)


@pytest.mark.parametrize("build", [minimal, full])
def test_start_request_formats_are_stable(build: Callable[[], Effect], golden: Callable[[str, str], None]):
    effect, connections, stream = build(), Connections(), Mock(NodeStream)
    assert effect.request == json.loads(canonical(effect.request))
    record = EffectRecord(
        **vars(effect),
        uid=UID,
        owner=Ref("job", "ch.primary.web", "default"),
        generation=2,
        fingerprint=effect.fingerprint,
        state="pending",
        attempts=1,
        created_at=START,
    )
    connections.register("node-a", stream)
    driver = AgentDriver(connections, secrets=lambda *path: "/".join(path), texts=lambda _digest: "${each.address}\n")
    assert driver.post(record, print) is None
    message = command_to_wire(*stream.deliver.call_args.args)
    formats = {
        "request": canonical(effect.request),
        "fingerprint": effect.fingerprint,
        "protobuf": message.SerializeToString(deterministic=True).hex(),
        "agent": canonical(from_wire(message.start).to_document()),
    }
    golden(f"starts/{build.__name__}.txt", "".join(f"{name}: {text}\n" for name, text in formats.items()))
