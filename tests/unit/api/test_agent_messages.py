"""Parsing, validation and encoding of agent protocol messages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from rmctl.agent.jobs.environment import build
from rmctl.agent.start_request import JobFile, ProbeRequest, files_from_wire, from_wire
from rmctl.api.agents.messages import (
    MalformedAgentMessage,
    command_to_wire,
    hello_of,
    parse_log_tail,
    parse_message,
    parse_report,
    parse_result,
)
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import instance_to_wire
from rmctl.controllers.providers.agent_commands import File, ForgetJob, Handover, StartJob, StopJob
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Applied, Deferred, Rejected
from tests.support.builders import a_job_spec

NOW = 1000.0
INSTANCE = Instance(
    uid="u",
    id="i",
    key="primary",
    node="node-a",
    attempt=2,
    state="exited",
    pid=7,
    ports=("8101/tcp",),
    code=3,
    started_at=900.0,
    ready_at=901.0,
    at=950.0,
    ran_seconds=50.0,
    reason="words",
    ready=False,
    not_ready_detail="tcp 80 refuses",
    job="b.primary.web",
    handover="p",
)


def a_hello() -> wire.Hello:
    return wire.Hello(
        node="node-a",
        boot_id="b",
        inventory=wire.Inventory(capacity_milli=4000, cores=4, memory_mib=1024, capabilities=["nvenc"]),
        instances=[instance_to_wire(INSTANCE)],
    )


def test_an_instance_survives_the_round_trip():
    assert hello_of(a_hello(), NOW).instances == (INSTANCE,)


@pytest.mark.req("B107")
def test_a_time_in_the_future_is_read_as_now():
    message = wire.Report(seq=1, instance=instance_to_wire(INSTANCE))
    message.instance.at = NOW + 10 * 365 * 86400
    assert parse_report(message, "node-a", NOW)[1].at == NOW


@pytest.mark.req("F200", "F416")
@pytest.mark.parametrize(("cap", "read"), [(0.5, 0.5), (1, 1), (8, 1), (0, 1), (-1, 1), (float("nan"), 1)])
def test_a_utilization_cap_outside_its_range_is_read_as_one(cap: float, read: float):
    message = a_hello()
    message.inventory.utilization_cap = cap
    assert hello_of(message, NOW).inventory.utilization_cap == read


@pytest.mark.req("B105")
@pytest.mark.parametrize("data", [b"\xff\xff", b"\x0a\x05ab", b"\x0a\x04\x0a\x02\xff\xfe"])
def test_undecodable_bytes_are_rejected(data: bytes):
    with pytest.raises(MalformedAgentMessage, match=r"^not a valid rmctl\.agent\.v1 message"):
        parse_message(data)


@pytest.mark.req("B105")
@pytest.mark.parametrize("data", [b"", wire.Up().SerializeToString(), b"\xfa\x7f\x01x"])
def test_an_empty_or_unknown_message_is_rejected(data: bytes):
    with pytest.raises(MalformedAgentMessage, match=r"^message: unknown message type"):
        parse_message(data)


@pytest.mark.req("B105")
@pytest.mark.parametrize(
    ("change", "expected_error"),
    [
        (lambda h: setattr(h, "node", "Node A"), "hello.node: expected lower-case letters"),
        (lambda h: setattr(h, "node", ""), "hello.node: expected lower-case letters"),
        (lambda h: setattr(h.inventory, "capacity_milli", 0), "hello.inventory: capacity must be greater than 0"),
        (lambda h: h.ClearField("inventory"), "hello.inventory: capacity must be greater than 0"),
        (lambda h: h.inventory.capabilities.append("a b"), "hello.inventory.capabilities: expected lower-case letters"),
        (lambda h: h.inventory.labels.update({"a b": "c"}), "hello.inventory.labels: 'a b': expected [PREFIX/]NAME"),
        (
            lambda h: h.inventory.labels.update({"k": "x" * 300}),
            "hello.inventory.labels: 'k': must be at most 63 characters",
        ),
        (
            lambda h: h.inventory.devices.add(id="a,b", **{"class": "gpu"}),
            "hello.inventory.devices.id: 'a,b' must be 1 to 253",
        ),
        (
            lambda h: h.inventory.devices.add(id="a", **{"class": "g p"}),
            "hello.inventory.devices.class: 'g p' must be 1 to 63",
        ),
        (lambda h: h.inventory.labels.update({str(n): "" for n in range(65)}), "hello.inventory: at most 64"),
        (lambda h: setattr(h.instances[0], "state", 99), "hello.instance.state: unknown value 99"),
        (lambda h: setattr(h.instances[0], "state", 0), "hello.instance.state: unknown value 0"),
        (lambda h: setattr(h.instances[0], "job_uid", ""), "hello.instance.job_uid: required"),
        (lambda h: setattr(h.instances[0], "at", float("nan")), "hello.instance.at: expected a finite number"),
        (lambda h: setattr(h.instances[0], "at", float("inf")), "hello.instance.at: expected a finite number"),
    ],
)
def test_an_invalid_hello_is_rejected_with_the_field_name(change: Callable[[wire.Hello], Any], expected_error: str):
    message = a_hello()
    change(message)
    with pytest.raises(MalformedAgentMessage) as raised:
        hello_of(message, NOW)
    assert str(raised.value).startswith(expected_error)


def test_a_report_sequence_number_must_be_positive():
    with pytest.raises(MalformedAgentMessage, match=r"report\.seq: expected 1 or more"):
        parse_report(wire.Report(instance=instance_to_wire(INSTANCE)), "node-a", NOW)


def test_a_log_tail_is_limited_to_64_kib():
    message = wire.LogTail(job_uid="u", instance_id="i", bytes=b"x" * 65536)
    assert len(parse_log_tail(message, NOW).text) == 65536
    message.bytes += b"x"
    with pytest.raises(MalformedAgentMessage, match=r"log_tail\.bytes: at most 65536"):
        parse_log_tail(message, NOW)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (wire.Result(outcome=wire.Result.APPLIED, pid=7), Applied("ref", {"pid": 7})),
        (wire.Result(outcome=wire.Result.APPLIED, position="7"), Applied("7")),
        (wire.Result(outcome=wire.Result.APPLIED, position=""), Applied("")),
        (wire.Result(outcome=wire.Result.REJECTED, code="C", detail="d"), Rejected("d", "C")),
        (wire.Result(outcome=wire.Result.DEFERRED, detail="d", retry_after_seconds=5), Deferred("d", 5.0)),
        (wire.Result(outcome=wire.Result.DEFERRED, detail="d"), Deferred("d", 1.0)),
    ],
)
def test_a_result_message_is_parsed_into_an_effect_result(message: wire.Result, expected: object):
    assert parse_result(message, "ref") == expected


@pytest.mark.req("B105")
@pytest.mark.parametrize("outcome", [0, 99])
def test_an_unknown_outcome_is_rejected(outcome: Any):
    with pytest.raises(MalformedAgentMessage, match=r"result\.outcome: "):
        parse_result(wire.Result(outcome=outcome), "ref")


def test_a_start_command_round_trips_from_server_to_agent():
    document = a_job_spec(
        command=["serve", "${param.port}"],
        workingDir="sub",
        env={"A": "b"},
        parameters={"port": 8101, "share": 0.5, "whole": 2.0, "on": True, "name": "x"},
        readiness={"tcp": 8101, "periodSeconds": 2},
        liveness={"exec": ["true"]},
        stopGraceSeconds=7,
        onDisconnect="stop",
        requirements={
            "requiredCapacity": 0.5,
            "requiredCores": 1,
            "requiredMemoryMiB": 64,
            "requiredHostPorts": ["8101/tcp"],
        },
    )
    spec = JobSpec.model_validate(document)
    command = StartJob(
        "default", "b.primary.web", "u", "i", "primary", 3, spec, effect="e", fingerprint="f", secrets={"KEY": "s"}
    )
    message = command_to_wire(command)
    request = from_wire(message.start)
    assert (message.effect_id, message.fingerprint, dict(message.start.secret_env)) == ("e", "f", {"KEY": "s"})
    assert (request.command, request.working_dir, request.env) == (("serve", "${param.port}"), "sub", {"A": "b"})
    assert request.parameters == {"port": "8101", "share": "0.5", "whole": "2", "on": "true", "name": "x"}
    assert (request.readiness, request.liveness) == (
        ProbeRequest(tcp=8101, period_seconds=2),
        ProbeRequest(exec=("true",)),
    )
    assert (request.capacity_milli, request.cores, request.memory_mib, request.ports) == (500, 1, 64, ("8101/tcp",))
    assert (request.stop_grace_seconds, request.on_disconnect, request.attempt) == (7, "stop", 3)


@pytest.mark.req("F319")
def test_a_handover_target_reaches_the_agent():
    spec = JobSpec.model_validate(a_job_spec(env={"A": "b"}))
    message = command_to_wire(
        StartJob("default", "b.primary.web", "u", "i", "k", 1, spec, effect="e", fingerprint="f", takes_over=True)
    )
    request = from_wire(message.start)
    assert (request.takes_over, request.env) == (True, {"A": "b"})


def test_files_reach_the_agent_and_the_markers_of_a_0_7_server_do_not_reach_the_job():
    spec = JobSpec.model_validate(a_job_spec(env={"A": "b"}))
    files = (File("a", "${x}", fill=True), File("b", "s", secret=True))
    message = command_to_wire(
        StartJob("default", "b.primary.web", "u", "i", "k", 1, spec, effect="e", fingerprint="f", files=files)
    )
    message.start.env["RM_AGENT_TOO_OLD_FOR_FILES"] = ""
    assert from_wire(message.start).env == {"A": "b"}
    assert files_from_wire(message.start.files) == (JobFile("a", "${x}", fill=True), JobFile("b", "s", secret=True))


def test_handover_payloads_are_limited_to_64_kib():
    instance = instance_to_wire(replace(INSTANCE, handover="x" * 65536))
    assert parse_report(wire.Report(seq=1, instance=instance), "node-a", NOW)[1].handover == "x" * 65536
    instance.handover += "x"
    with pytest.raises(MalformedAgentMessage, match=r"^report\.instance\.handover: at most 65536 bytes"):
        parse_report(wire.Report(seq=1, instance=instance), "node-a", NOW)
    with pytest.raises(MalformedAgentMessage, match=r"^result\.position: at most 65536 bytes"):
        parse_result(wire.Result(outcome=wire.Result.APPLIED, position="x" * 65537), "ref")


def test_a_handover_names_its_instance_and_move():
    message = command_to_wire(Handover("e", "f", "i", "pause", 3, "p")).handover
    assert message == wire.Handover(instance_id="i", message="pause", move=3, payload="p")


def test_stop_and_forget_commands_identify_their_target():
    stop, now = command_to_wire(StopJob("e", "f", "i")), command_to_wire(StopJob("e", "f", "i", 0.0))
    assert (stop.stop.instance_id, stop.stop.HasField("grace_seconds")) == ("i", False)
    assert (now.stop.HasField("grace_seconds"), now.stop.grace_seconds) == (True, 0.0)
    forget = command_to_wire(ForgetJob("e", "f", "default", "b.primary.web", "u")).forget.folder
    assert (forget.project, forget.job, forget.job_uid) == ("default", "b.primary.web", "u")


@pytest.mark.parametrize(
    ("driver", "expected_error"),
    [
        (wire.Driver(id="Docker", version="1"), "hello.inventory.drivers: "),
        (wire.Driver(id="docker", kinds=["image"] * 64), "hello.inventory.drivers: at most 64"),
        (wire.Driver(id="docker", kinds=["a/b"]), "hello.inventory.drivers: "),
    ],
)
def test_driver_names_must_be_valid_labels(driver: wire.Driver, expected_error: str):
    hello = a_hello()
    hello.inventory.drivers.append(driver)
    with pytest.raises(MalformedAgentMessage, match=f"^{expected_error}"):
        hello_of(hello, NOW)


def test_a_cron_run_gets_its_scheduled_time_in_the_environment():
    """The variable is not sent in the command's `env`, because 0.1.0 agents would reject its name."""
    spec = JobSpec.model_validate(a_job_spec(env={"A": "b"}))
    time = "2026-12-24T03:00:00Z"
    message = command_to_wire(
        StartJob("default", "b.primary.web", "u", "i", "k", 1, spec, effect="e", fingerprint="f", run_time=time)
    )
    assert dict(message.start.env) == {"A": "b"}
    assert build(from_wire(message.start), {}, {}, address="")["RM_RUN_TIME"] == time
