"""Parsing and revalidating start requests on the node."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from rmctl.agent.errors import InvalidSpec
from rmctl.agent.start_request import ProbeRequest, from_document, from_wire
from rmctl.api.proto import agent_pb2 as wire


def a_start() -> wire.Start:
    return wire.Start(
        job="ch-1.primary.encode",
        job_uid="u1",
        instance_id="u1-1-1",
        instance_key="primary",
        attempt=1,
        command=["true"],
        ports=["8101/tcp"],
        stop_grace_seconds=30,
        readiness=wire.Probe(tcp=8101),
        env={"A": "b"},
    )


def test_unset_probe_fields_get_the_manifest_defaults():
    assert from_wire(a_start()).readiness == ProbeRequest(tcp=8101, period_seconds=5, grace_seconds=60, failures=3)


def test_a_start_request_round_trips_through_its_document():
    order = from_wire(a_start())
    assert from_document(order.to_document()) == order


def test_container_settings_are_persisted_without_the_login():
    start = a_start()
    assert "container" not in from_wire(start).to_document(), "0.1 agents must be able to adopt the instance"
    start.image = "a.example/b:1"
    container = wire.Container(user="7", volumes={"/data": "data"}, inner_ports={"8101/tcp": 80}, login="ana:secret")
    start.container.CopyFrom(container)
    order = from_wire(start)
    document = json.loads(json.dumps(order.to_document()))
    assert (from_document(document), "secret" in json.dumps(document)) == (order, False)


@pytest.mark.parametrize(
    ("project", "directory"), [("default", "ch-1.primary.encode"), ("tv", "tv.ch-1.primary.encode")]
)
def test_jobs_in_different_projects_have_different_directories(project: str, directory: str):
    start = a_start()
    start.project = project
    assert from_wire(start).directory_name == directory


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda s: s.ClearField("command"), "command: expected a non-empty list of strings"),
        (lambda s: s.command.__setitem__(0, ""), "command: expected a non-empty list of strings"),
        (lambda s: s.command.append("a\0b"), "command: must not contain a null character"),
        (lambda s: setattr(s, "job", "../x"), "job: '../x' must have the form BUNDLE.ROLE.JOB"),
        (lambda s: setattr(s, "project", "../x"), "project: expected lower-case letters"),
        (lambda s: setattr(s, "instance_id", "../x"), "instance id: "),
        (lambda s: setattr(s, "instance_id", ".."), "instance id: "),
        (lambda s: s.ports.append("0/tcp"), 'ports: "0/tcp" must be PORT/tcp'),
        (lambda s: s.ports.append("65536/tcp"), 'ports: "65536/tcp" must be PORT/tcp'),
        (lambda s: s.ports.append("80"), 'ports: "80" must be PORT/tcp'),
        (lambda s: setattr(s, "memory_mib", -1), "resource requests and the attempt number must not be negative"),
        (lambda s: setattr(s, "stop_grace_seconds", float("nan")), "stopGraceSeconds: expected a number of seconds"),
        (lambda s: setattr(s, "on_disconnect", "pray"), 'onDisconnect: "pray" is not one of replace, stop, hold'),
        (lambda s: setattr(s, "run_as", "root"), "runAs: this node can only run jobs as the agent's user"),
        (lambda s: s.liveness.SetInParent(), "probe: expected one of exec, tcp (a port), http"),
        (lambda s: setattr(s.readiness, "tcp", 70000), "probe: expected one of exec, tcp (a port), http"),
        (lambda s: setattr(s.readiness, "http", "file:///etc/passwd"), "probe: expected one of exec, tcp"),
        (lambda s: setattr(s.readiness, "period_seconds", -1), "probe: periodSeconds"),
    ],
)
def test_an_invalid_start_request_is_rejected_with_the_field_name(change: Callable[[wire.Start], None], message: str):
    start = a_start()
    change(start)
    with pytest.raises(InvalidSpec) as raised:
        from_wire(start)
    assert str(raised.value).startswith(message)
