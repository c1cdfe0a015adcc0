"""Edits a bundle through the API's write functions, and reads which of its jobs are serving."""

from __future__ import annotations

from typing import Any

from rmctl.api.http.operations import batch
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import patches, writes
from rmctl.api.http.write_rules.references import References
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.registry import BY_NAME
from tests.support.array_fleet import ArrayFleet
from tests.support.builders import a_bundle
from tests.support.elastic_fleet import ref_of
from tests.support.http_serving import a_document

V2 = {"env": {"V": "2"}}


def apply_all(fleet: ArrayFleet, *documents: Any) -> list[str]:
    """Apply the documents as the API does, and return the warnings."""
    results: list[writes.WriteResult] = []
    submissions = batch.read_submissions(documents)
    fleet.write(lambda tx: results.extend(batch.apply(tx, submissions, WriteOptions("test"))))
    fleet.advance(2)
    return [text for result in results for text in result.warnings]


def apply(fleet: ArrayFleet, *entries: Any, name: str = "w", **fields: Any) -> list[str]:
    return apply_all(fleet, a_document("bundle", name, a_bundle(*entries, **fields)))


def patch(fleet: ArrayFleet, name: str, **spec: Any) -> list[str]:
    results: list[writes.WriteResult] = []
    ref = ref_of(name)
    change = patches.read_patch(patches.MERGE, {"spec": spec}, BY_NAME[ref.kind])
    fleet.write(lambda tx: results.append(writes.change(tx, ref, change, WriteOptions("test"), References(tx))))
    fleet.advance(2)
    return [*results[0].warnings, *results[0].interrupted.warnings()]


def serving(fleet: ArrayFleet) -> list[str]:
    return sorted(job.name.removeprefix("w.").removeprefix("primary.") for job in fleet.list("job") if is_serving(job))


def set_ready(fleet: ArrayFleet, name: str, ready: bool = True) -> None:
    status = fleet.get(name).status
    agent = fleet.agents[status.node]
    agent.report(status.instance_id, state="ready", ready_at=fleet.clock.time, ready=ready)
    fleet.advance(2)


def sized(vcpu: float, *ports: str) -> dict[str, Any]:
    return {"requirements": {"requiredCapacity": vcpu, "requiredHostPorts": list(ports)}}
