"""The queue of outgoing messages: log tails, slots' progress, reports and command results."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

import anyio
import structlog

from rmctl.agent.server.journal import Journal
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import instance_to_wire
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.agent_report import Instance

log = structlog.get_logger()


class Outbox:
    """Messages for the server.

    Reports and the latest notice are retained until they are acknowledged. Results and tails are discarded when the
    connection closes, because the server resends the command and the agent rereads the tail.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._results: deque[wire.Result] = deque()
        self._tails: deque[wire.LogTail] = deque()
        self._slot_messages: dict[tuple[str, str], wire.Up] = {}
        """Each slot's latest unsent message of each type. A reconnect retains them, as they may postdate the Hello."""
        self._sent = 0
        self._notice: wire.Notice | None = None
        self._notice_sent = False
        self._added = anyio.Event()

    async def report(self, facts: Instance, progress: wire.SlotProgress | None = None) -> None:
        """Journal and send a report. If the disk is full, send it anyway, since the next Hello repeats its content."""
        body: Document = {"effect": self._journal.start_of(facts.id), "instance": dict(vars(facts))}
        if progress is not None:
            body["progress"] = progress.SerializeToString().hex()
        try:
            await self._journal.add_report(body)
        except OSError as error:
            log.warning("cannot write a report to the journal; sending it anyway", instance=facts.id, error=str(error))
        self.notify()

    def add_result(self, result: wire.Result) -> None:
        self._results.append(result)
        self.notify()

    def add_tail(self, tail: wire.LogTail) -> None:
        self._tails.append(tail)
        self.notify()

    def add_slot_message(self, message: wire.Up) -> None:
        """Queue a slot's progress or task outputs."""
        kind = message.WhichOneof("message") or ""
        self._slot_messages[kind, getattr(message, kind).instance_id] = message
        self.notify()

    def add_notice(self, notice: wire.Notice) -> None:
        """Queue a notice, which is resent until it is acknowledged or replaced by a later one."""
        self._notice, self._notice_sent = notice, False
        self.notify()

    def acknowledge_notice(self, notice: wire.Notice) -> None:
        if self._notice == notice:
            self._notice = None

    def rewind(self, stored: int) -> None:
        """Reset after a reconnect: discard results and tails, and resend the notice and any unstored reports.

        `stored` is the sequence number of the last report that the server has stored.
        """
        self._sent = stored
        self._notice_sent = False
        self._results.clear()
        self._tails.clear()
        self.notify()

    def take(self) -> Iterator[wire.Up]:
        """Yield the pending messages: the notice, log tails, progress, reports, and the results that depend on them."""
        if self._notice is not None and not self._notice_sent:
            self._notice_sent = True
            yield wire.Up(notice=self._notice)
        while self._tails:
            yield wire.Up(log_tail=self._tails.popleft())
        while self._slot_messages:
            yield self._slot_messages.pop(next(iter(self._slot_messages)))
        results = [self._results.popleft() for _ in range(len(self._results))]
        for seq, body in self._journal.reports_after(self._sent):
            self._sent = seq
            yield wire.Up(report=_report(seq, body))
        for result in results:
            yield wire.Up(result=result)

    async def wait(self) -> None:
        """Wait for a message that `take` has not returned yet."""
        await self._added.wait()
        self._added = anyio.Event()

    def notify(self) -> None:
        """Wake up the sender."""
        self._added.set()


def _report(seq: int, body: Document) -> wire.Report:
    instance = instance_to_wire(instance_of(body))
    if "progress" in body:
        instance.progress.MergeFromString(bytes.fromhex(body["progress"]))
    return wire.Report(seq=seq, effect_id=body["effect"], instance=instance)


def instance_of(body: Document) -> Instance:
    """Return the instance that a journaled report describes."""
    facts = body["instance"]
    return Instance(**(facts | {"ports": tuple(facts["ports"])}))
