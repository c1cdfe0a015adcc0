"""The agent effect driver: sending commands to a node, and inferring their outcome from stored state."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import pytest

from rmctl.api.agents.messages import command_to_wire
from rmctl.controllers.providers.agent_commands import (
    Command,
    File,
    Handover,
    StartJob,
    StartPrepared,
    StopJob,
)
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Absent, Applied, Deferred, EffectRecord, Rejected, Unknown
from tests.support.builders import a_job_spec
from tests.support.job_stage import a_job

SPEC = JobSpec.model_validate(a_job_spec())
START = EffectRecord(
    uid="u",
    key="start/1/1",
    owner=Ref("job", "b.primary.web", "default"),
    kind="StartJob",
    provider="agents",
    target="node-a",
    generation=1,
    fingerprint="f",
    request={
        "project": "default",
        "job": "b.primary.web",
        "jobUid": "u",
        "instance": "i",
        "instanceKey": "primary",
        "attempt": 1,
        "spec": SPEC.model_dump(mode="json", by_alias=True, exclude_defaults=True),
    },
    state="pending",
    attempts=1,
    created_at=0.0,
)
PREPARE = replace(START, key="prepare/1/1", kind="PrepareJob")
BEGIN = replace(START, key="begin/1/1", kind="StartPreparedJob", request={"instance": "i"})
PULL = replace(START, key="pull/1/a:1", kind="PullImage", request={"image": "a:1"})
STOP = replace(START, key="stop/1/1", kind="StopJob", request={"instance": "i"})


class Stream:
    """A fake agent stream that records commands and passes each to a callback on another thread."""

    def __init__(self, respond: Callable[[Command], None] = lambda _command: None) -> None:
        self.sent: list[Command] = []
        self.closed: list[str] = []
        self._respond = respond

    def deliver(self, command: Command) -> None:
        self.sent.append(command)
        threading.Thread(target=self._respond, args=(command,)).start()

    def close(self, reason: str) -> None:
        self.closed.append(reason)


@dataclass
class FakeReader:
    """A fake reader with the node's phase and at most one instance."""

    instance: Instance | None = None
    phase: str | None = "running"
    job: Job | None = None
    abandoned: bool = False

    def instances(self, *, uid: str | None = None, node: str | None = None) -> list[Instance]:
        return [self.instance] if self.instance is not None and self.instance.uid == uid else []

    def find(self, ref: Ref) -> Any:
        if ref.kind == "job":
            return self.job
        if self.phase is None:
            return None
        return SimpleNamespace(
            spec=SimpleNamespace(provider="agent"), status=SimpleNamespace(phase=self.phase, given_up=self.abandoned)
        )


def instance(state: Any) -> Instance:
    return Instance("u", "i", "primary", "node-a", 1, state, pid=7)


def connected(result: Any = None) -> tuple[Connections, Stream]:
    connections = Connections()
    stream = Stream(lambda command: connections.resolve("node-a", command.effect, result) if result else None)
    connections.register("node-a", stream)
    return connections, stream


@pytest.mark.req("T38")
@pytest.mark.parametrize("effect", [START, STOP], ids=["start", "stop"])
def test_the_effect_id_is_the_idempotency_token(effect: EffectRecord):
    """Retries share a token and other effects get their own. The ledger keeps an effect's request immutable."""
    connections, stream = connected(Applied("done"))
    driver = AgentDriver(connections)
    for attempt in (effect, replace(effect, attempts=2), replace(effect, key="start/1/2")):
        driver.apply(attempt)
    first, again, other = (command.effect for command in stream.sent)
    assert (driver.safe[effect.kind], first, again) == ("token", effect.id, effect.id)
    assert other != first


@pytest.mark.req("T38")
def test_the_driver_declares_retry_safety_for_every_supported_kind():
    unknown = AgentDriver(Connections()).apply(replace(START, kind="RunInstances"))
    others = {"StopJob", "PauseOutput", "ApplyPosition", "ResumeOutput", "WriteFiles", "RunTasks"}
    others |= {
        "FillCopy",
        "SetCopy",
        "BackUp",
        "CheckCopy",
        "InspectCopy",
        "ListBackups",
        "RemoveCopy",
        "SetLinks",
        "SetRank",
        "SignalJob",
        "SetTimeLimit",
        "TryProbes",
    }
    assert AgentDriver.creates | others == set(AgentDriver.safe)
    assert unknown == Rejected("agents do not support the effect RunInstances", "UNSUPPORTED")


@pytest.mark.parametrize(
    ("response", "applied"),
    [
        (Applied("u:start/1/1", {"pid": 7}), Applied("i", {"pid": 7})),
        (Rejected("no", "JOB_REJECTED_NO_CAPACITY"), Rejected("no", "JOB_REJECTED_NO_CAPACITY")),
        (Deferred("busy", 5.0), Deferred("busy", 5.0)),
    ],
)
def test_the_agents_response_becomes_the_effect_result(response: Any, applied: Any):
    connections, stream = connected(response)
    assert AgentDriver(connections).apply(START) == applied
    [command] = stream.sent
    assert isinstance(command, StartJob)
    assert (command.effect, command.fingerprint, command.instance, command.spec) == ("u:start/1/1", "f", "i", SPEC)


def a_step(kind: str, **request: Any) -> EffectRecord:
    """Return a handover effect for move number 3."""
    return replace(START, key="step/3", kind=kind, request={"instance": "i", "move": 3} | request)


@pytest.mark.req("F317", "F318", "F319")
@pytest.mark.parametrize(
    ("effect", "response", "applied", "sent"),
    [
        (a_step("PauseOutput", payload="p"), Applied("7"), Applied("7"), ("pause", "p")),
        (a_step("ApplyPosition", payload="7"), Applied("x"), Applied("i"), ("apply", "7")),
        (a_step("ResumeOutput"), Applied("x"), Applied("i"), ("resume", "")),
    ],
    ids=["pause", "apply", "resume"],
)
def test_a_handover_forwards_payloads_and_returns_the_position(
    effect: EffectRecord, response: Any, applied: Applied, sent: Any
):
    connections, stream = connected(response)
    assert AgentDriver(connections).apply(effect) == applied
    assert stream.sent == [Handover("u:step/3", "f", "i", sent[0], 3, sent[1])]


def test_a_handover_step_is_resent_unless_the_instance_to_resume_has_exited():
    """Resending is safe because the agent deduplicates steps by move number."""
    connections, _ = connected()
    driver, resume = AgentDriver(connections), a_step("ResumeOutput")
    assert driver.observe(a_step("PauseOutput", payload=""), FakeReader(instance("ready"))) == Absent()
    assert driver.observe(resume, FakeReader(instance("ready"))) == Absent()
    assert driver.observe(resume, FakeReader(instance("exited"))) == Applied("i")
    assert AgentDriver(Connections()).observe(resume, FakeReader(instance("ready"))) == Unknown(
        "node-a is not responding"
    )


def test_a_start_forwards_the_takes_over_flag():
    connections, stream = connected(Applied("x"))
    for request in (START.request, START.request | {"takesOver": True}):
        AgentDriver(connections).apply(replace(START, request=request))
    assert [getattr(command, "takes_over", None) for command in stream.sent] == [False, True]


def test_a_stop_names_the_instance():
    connections, stream = connected(Applied("x"))
    assert AgentDriver(connections).apply(STOP) == Applied("i")
    assert stream.sent == [StopJob("u:stop/1/1", "f", "i")]


def test_an_effect_for_a_disconnected_node_is_deferred():
    result = AgentDriver(Connections()).apply(START)
    assert result == Deferred("node-a is not connected", 5.0)


def test_nothing_is_sent_on_a_stream_that_the_server_closed():
    """The command was definitely not delivered, so it can be retried when the node reconnects."""
    connections, stream = connected(Applied("done"))
    connections.close("report the running instances again")
    assert AgentDriver(connections).apply(START) == Deferred("node-a is reconnecting", 5.0)
    connections.unregister("node-a", stream)
    assert (AgentDriver(connections).apply(START), stream.sent) == (Deferred("node-a is reconnecting", 5.0), [])
    connections.register("node-a", Stream())
    assert AgentDriver(connections, seconds=0.0).apply(START) == Unknown("node-a did not respond within 0s")


def test_a_response_timeout_leaves_the_outcome_unknown():
    connections, _ = connected()
    assert AgentDriver(connections, seconds=0.0).apply(START) == Unknown("node-a did not respond within 0s")


def test_a_closed_or_replaced_stream_leaves_the_outcome_unknown():
    """The driver stops waiting as soon as no response can arrive."""
    connections = Connections()
    stream = Stream(lambda _command: connections.unregister("node-a", stream))
    connections.register("node-a", stream)
    assert AgentDriver(connections).apply(START) == Unknown("the stream closed before a response arrived")
    older = Stream(lambda _command: connections.register("node-a", Stream()))
    connections.register("node-a", older)
    assert AgentDriver(connections).apply(START) == Unknown("the stream closed before a response arrived")
    assert older.closed == ["the node has reconnected"]


def test_unregistering_a_replaced_stream_keeps_the_node_connected():
    connections, older = connected()
    newer = Stream()
    connections.register("node-a", newer)
    assert (connections.unregister("node-a", older), connections.connected("node-a")) == (False, True)
    assert (connections.unregister("node-a", newer), connections.connected("node-a")) == (True, False)


def test_a_late_response_is_discarded():
    connections, _ = connected()
    AgentDriver(connections, seconds=0.0).apply(START)
    assert connections.resolve("node-a", START.id, Applied("x")) is False


@pytest.mark.parametrize(
    ("request_", "prefix"), [({"instance": "i"}, "invalid request: 'project'"), ({}, "invalid request")]
)
def test_a_malformed_request_is_rejected(request_: dict[str, Any], prefix: str):
    connections, stream = connected(Applied("x"))
    result = AgentDriver(connections).apply(replace(START, request=request_ | {"spec": {}}))
    assert isinstance(result, Rejected)
    assert (result.error.startswith(prefix), result.code, stream.sent) == (True, "JOB_REJECTED_INVALID_SPEC", [])


def test_a_missing_secret_defers_the_start():
    connections, stream = connected(Applied("x"))
    spec = SPEC.model_copy(update={"secret_env": {}}).model_dump(mode="json", by_alias=True, exclude_defaults=True)
    effect = replace(
        START, request=START.request | {"spec": spec | {"secretEnv": {"KEY": {"secret": "db", "key": "password"}}}}
    )
    result = AgentDriver(connections, secrets=lambda _project, _secret, _key: None).apply(effect)
    assert result == Deferred(
        "secretEnv.KEY: secret db has no key password; set it with `rmctl secret set db password`", 5.0
    )
    AgentDriver(connections, secrets=lambda _project, secret, key: f"{secret}/{key}").apply(effect)
    [command] = stream.sent
    assert isinstance(command, StartJob)
    assert (command.secrets, "db/password" in repr(command)) == ({"KEY": "db/password"}, False)


def test_a_registry_login_is_sent_with_starts_and_pulls_and_hidden_from_repr():
    login = {"secret": "registry", "key": "example"}
    spec = START.request["spec"] | {"image": "a.example/b:1", "container": {"login": login}}
    start = replace(START, request=START.request | {"spec": spec})
    pull = replace(PULL, request={"image": "a.example/b:1", "project": "default", "login": login, "always": True})
    for effect in (start, pull):
        connections, stream = connected(Applied("x"))
        result = AgentDriver(connections, secrets=lambda *_: None).apply(effect)
        problem = "container.login: secret registry has no key example; set it with `rmctl secret set registry example`"
        assert (result, stream.sent) == (Deferred(problem, 5.0), [])
        AgentDriver(connections, secrets=lambda *_: "ana:secret").apply(effect)
        (command,) = stream.sent
        sent = command_to_wire(command)
        assert "ana:secret" not in repr(command)
        assert "ana:secret" in (sent.start.container.login, sent.pull.login)
    assert sent.pull.always


def test_oversized_secret_variables_are_rejected_before_sending():
    connections, stream = connected(Applied("x"))
    secret_env = {f"KEY_{number}": {"secret": "db", "key": "dump"} for number in range(17)}
    effect = replace(START, request=START.request | {"spec": START.request["spec"] | {"secretEnv": secret_env}})
    result = AgentDriver(connections, secrets=lambda *_: "x" * 65536).apply(effect)
    assert isinstance(result, Rejected)
    assert (result.error.startswith("secretEnv: the values total 1114112 bytes"), stream.sent) == (True, [])


@pytest.mark.parametrize(
    ("effect", "known", "seen"),
    [
        (START, FakeReader(), Absent()),
        (START, FakeReader(instance("starting")), Unknown("node-a is still starting the instance")),
        (START, FakeReader(instance("running")), Applied("i", {"pid": 7})),
        (START, FakeReader(instance("exited")), Applied("i", {"pid": 7})),
        (PREPARE, FakeReader(), Absent()),
        (PREPARE, FakeReader(instance("prepared")), Applied("i", {"pid": 7})),
        (PREPARE, FakeReader(instance("exited")), Applied("i", {"pid": 7})),
        (BEGIN, FakeReader(), Absent()),
        (BEGIN, FakeReader(instance("prepared")), Absent()),
        (BEGIN, FakeReader(instance("starting")), Unknown("node-a is still starting the instance")),
        (BEGIN, FakeReader(instance("running")), Applied("i", {"pid": 7})),
        (STOP, FakeReader(), Applied("i")),
        (STOP, FakeReader(instance("prepared")), Absent()),
        (STOP, FakeReader(instance("ready")), Absent()),
        (STOP, FakeReader(instance("stopping")), Applied("i")),
        (STOP, FakeReader(instance("exited")), Applied("i")),
    ],
)
def test_observe_trusts_the_reports_of_a_connected_node(effect: EffectRecord, known: FakeReader, seen: Any):
    connections, _ = connected()
    assert AgentDriver(connections).observe(effect, known) == seen


def test_an_unanswered_command_is_unknown_until_the_node_reconnects():
    """A new stream starts with the node's full state, which settles every command sent on the old one."""
    connections, _ = connected()
    driver = AgentDriver(connections, seconds=0.0)
    driver.apply(START)
    assert driver.observe(START, FakeReader()) == Unknown("node-a has not responded yet")
    connections.register("node-a", Stream())
    assert driver.observe(START, FakeReader()) == Absent()


@pytest.mark.parametrize(
    ("phase", "seen"),
    [
        ("running", Unknown("node-a is not responding")),
        ("silent", Unknown("node-a is not responding")),
        ("lost", Absent()),
        ("terminated", Absent()),
    ],
)
@pytest.mark.parametrize("effect", [START, STOP], ids=["start", "stop"])
def test_the_outcome_on_an_unresponsive_node_is_unknown_until_it_is_lost(
    effect: EffectRecord, phase: str | None, seen: Any
):
    assert AgentDriver(Connections()).observe(effect, FakeReader(phase=phase)) == seen


@pytest.mark.parametrize(
    ("effect", "seen"),
    [
        (START, Rejected("node-a was deleted", "cancelled")),
        (BEGIN, Rejected("node-a was deleted", "cancelled")),
        (STOP, Applied("i")),
    ],
    ids=["start", "begin", "stop"],
)
def test_a_command_for_a_deleted_node_is_resolved(effect: EffectRecord, seen: Any):
    """Nothing runs on a terminated machine, and its agent will never respond."""
    assert AgentDriver(Connections()).observe(effect, FakeReader(phase=None)) == seen


@pytest.mark.parametrize(
    ("was", "rule", "seen"),
    [
        ("replace", "replace", Absent()),
        ("stop", "stop", Absent()),
        ("stop", "replace", Absent()),
        ("replace", "stop", Unknown("node-a is not responding")),
        ("hold", "hold", Unknown("node-a is not responding")),
    ],
)
def test_a_start_on_a_lost_node_stays_unknown_if_the_job_must_not_run_twice(was: str, rule: str, seen: Any):
    """An unfenced instance may still be running. Only an operator or the node's return can settle that."""
    start = replace(START, request={**START.request, "spec": {"onDisconnect": was}})
    known = FakeReader(phase="lost", job=a_job(onDisconnect=rule))
    assert AgentDriver(Connections()).observe(start, known) == seen
    assert AgentDriver(Connections()).observe(start, replace(known, abandoned=True)) == Absent()


def test_a_pull_is_retried_until_the_node_has_the_image():
    """Each deferral carries the pull's progress or its error."""
    for result in (Deferred("pulling a:1, 1 of 2 MB", 10.0), Deferred("a:1: its registry ...", 300.0, "PULL_FAILED")):
        connections, stream = connected(result)
        assert AgentDriver(connections).apply(PULL) == result
        assert AgentDriver(connections).observe(PULL, FakeReader()) == Absent()
    assert [command_to_wire(command).pull.image for command in stream.sent] == ["a:1"]
    assert AgentDriver(connected(Applied("x"))[0]).apply(PULL) == Applied("a:1")
    assert AgentDriver(Connections()).observe(PULL, FakeReader(phase="silent")) == Absent()


@pytest.mark.req("F407")
def test_a_two_phase_start_sends_two_commands():
    connections, stream = connected(Applied("x"))
    assert AgentDriver(connections).apply(PREPARE) == Applied("i")
    assert AgentDriver(connections).apply(BEGIN) == Applied("i")
    prepare, begin = stream.sent
    assert isinstance(prepare, StartJob)
    assert (prepare.prepare, command_to_wire(prepare).start.defer_start) == (True, True)
    assert begin == StartPrepared("u:begin/1/1", "f", "i")
    assert command_to_wire(begin).start_prepared.instance_id == "i"


def with_files(effect: EffectRecord, **fields: Any) -> EffectRecord:
    files = {
        "conf": {"digest": "d", "bytes": 9, "fill": True},
        "plain": {"digest": "d", "bytes": 9},
        "key": {"secret": "tls", "key": "key"},
    }
    return replace(effect, request=effect.request | {"spec": START.request["spec"] | {"files": files}} | fields)


def test_a_start_includes_file_contents_and_secret_values():
    connections, stream = connected(Applied("x"))
    texts = {"d": "${run.time} ${node.address}"}
    driver = AgentDriver(connections, secrets=lambda *_: "private", texts=texts.get)
    driver.apply(with_files(START, runTime="noon"))
    (command,) = stream.sent
    assert isinstance(command, StartJob)
    assert command.files == (
        File("conf", "noon ${node.address}", fill=True),
        File("plain", "${run.time} ${node.address}"),
        File("key", "private", secret=True),
    )
    assert "private" not in repr(command)
    sent = command_to_wire(command).start
    assert [(file.path, file.fill, file.secret) for file in sent.files] == [
        ("conf", True, False),
        ("plain", False, False),
        ("key", False, True),
    ]


def test_a_missing_secret_for_a_file_defers_the_start():
    connections, stream = connected(Applied("x"))
    result = AgentDriver(connections, secrets=lambda *_: None, texts=lambda _: "").apply(with_files(START))
    message = "files.key: secret tls has no key key; set it with `rmctl secret set tls key`"
    assert (result, stream.sent) == (Deferred(message, 5.0), [])


def test_a_file_update_omits_secret_values_and_includes_the_signal_number():
    connections, stream = connected(Applied("x"))
    files = {"a": {"digest": "d", "bytes": 1}, "key": {"secret": "tls", "key": "key"}}
    request = {"instance": "i", "files": files, "signal": "USR1"}
    effect = replace(START, kind="WriteFiles", key="files/1/1/2", request=request)
    driver = AgentDriver(connections, secrets=lambda *_: "private", texts={"d": "1"}.get)
    assert driver.apply(effect) == Applied("i")
    sent = command_to_wire(stream.sent[0]).write_files
    assert [(file.path, file.text, file.secret) for file in sent.files] == [("a", "1", False), ("key", "", True)]
    assert (sent.instance_id, sent.signal) == ("i", 10)
    assert driver.observe(effect, FakeReader(instance("exited"))) == Applied("i")
    assert driver.observe(effect, FakeReader(instance("ready"))) == Absent()
