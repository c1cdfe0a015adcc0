"""The order and redelivery of an agent's outgoing messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from rmctl.agent.server.journal import Journal
from rmctl.agent.server.outbox import Outbox
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.agent_report import Instance

pytestmark = pytest.mark.anyio


def an_instance(state: str) -> Instance:
    return Instance("u", "i", "primary", "node-a", 1, state, ports=("1/tcp",), job="b.primary.web")  # type: ignore[arg-type]


def take_types(outbox: Outbox) -> list[str | None]:
    return [up.WhichOneof("message") for up in outbox.take()]


async def test_log_tails_are_sent_before_reports_and_reports_before_results(tmp_path: Path):
    outbox = Outbox(Journal(tmp_path / "journal"))
    outbox.add_result(wire.Result(effect_id="e"))
    await outbox.report(an_instance("exited"))
    outbox.add_tail(wire.LogTail(seq=1))
    assert (take_types(outbox), take_types(outbox)) == (["log_tail", "report", "result"], [])


async def test_a_reconnect_resends_reports_and_drops_results_and_log_tails(tmp_path: Path):
    outbox = Outbox(Journal(tmp_path / "journal"))
    for state in ("running", "ready"):
        await outbox.report(an_instance(state))
    take_types(outbox)
    outbox.add_result(wire.Result(effect_id="e"))
    outbox.add_tail(wire.LogTail(seq=1))
    outbox.rewind(1)
    assert [up.report.seq for up in outbox.take()] == [2]


async def test_a_report_names_the_effect_that_started_its_instance(tmp_path: Path):
    journal = Journal(tmp_path / "journal")
    await journal.record_command("u:start/1/1", "start", "f", "i")
    outbox = Outbox(journal)
    await outbox.report(an_instance("running"))
    [up] = outbox.take()
    assert (up.report.effect_id, up.report.instance.state) == ("u:start/1/1", wire.RUNNING)


async def test_a_notice_is_sent_first_and_resent_on_reconnect_until_acknowledged(tmp_path: Path):
    outbox = Outbox(Journal(tmp_path / "journal"))
    await outbox.report(an_instance("running"))
    first, second = (wire.Notice(kind="spotInterruption", deadline=at) for at in (1, 2))
    outbox.add_notice(first)
    assert (take_types(outbox), take_types(outbox)) == (["notice", "report"], [])
    outbox.rewind(1)
    assert take_types(outbox) == ["notice"]
    outbox.add_notice(second)
    outbox.acknowledge_notice(first)
    assert [up.notice.deadline for up in outbox.take()] == [2]
    outbox.acknowledge_notice(second)
    outbox.rewind(1)
    assert take_types(outbox) == []
