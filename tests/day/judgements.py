"""The promises that a day checks, as pure functions from what was observed to the violations."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from tests.day.ledger import Entry

END_SLACK_SECONDS = 30
"""Covers the stop's grace period, and an agent's reconnection after an outage."""
CLOCK_RESOLUTION_SECONDS = 1
"""Containers record whole seconds."""
LOGGED_FAILURE = re.compile(r'Traceback \(most recent call last\)|internal error|"level": "critical"')


class Process(NamedTuple):
    job: str
    node: str
    instance: str
    version: str


def ran_twice(ledger: Sequence[Entry], singletons: Collection[str]) -> Iterator[str]:
    """No instance of a singleton or a task records anything once its successor has started."""
    latest: dict[tuple[str, str], Entry] = {}
    reported = set()
    for entry in ledger:
        if not entry.instance or entry.bundle not in singletons:
            continue
        if entry.event == "start":
            latest[entry.subject, entry.task] = entry
        successor = latest.get((entry.subject, entry.task), entry)
        if successor.instance != entry.instance and entry.instance not in reported:
            reported.add(entry.instance)
            yield f"ran twice at once: {entry} follows {successor}"


def stopped_while_protected(ledger: Sequence[Entry]) -> Iterator[str]:
    """In a calm round, an instance that was ready when its protection began gets no SIGTERM."""
    ready: list[Entry] = []
    protected: set[str] = set()
    for entry, is_calm in with_calm(ledger):
        if entry.event == "ready":
            ready.append(entry)
        elif not is_calm:
            protected.clear()
        elif entry.event == "protect":
            protected.update(job.instance for job in ready if entry.subject in (job.bundle, job.subject))
        elif entry.event == "term" and entry.instance in protected:
            yield f"a protected job was stopped: {entry}"


def lost_last_ready_job(ledger: Sequence[Entry], replicated: Collection[str]) -> Iterator[str]:
    """In a calm round, a ready job of a replicated service is stopped only while another is ready."""
    # A killed instance cannot record its end, so an instance counts only if it is heard from again.
    last_heard = {entry.instance: position for position, entry in enumerate(ledger)}
    ready: dict[str, str] = {}
    for position, (entry, is_calm) in enumerate(with_calm(ledger)):
        if entry.event == "ready" and entry.bundle in replicated:
            ready[entry.instance] = entry.bundle
        elif entry.event in ("term", "exit") and ready.pop(entry.instance, None):
            peers = (instance for instance, bundle in ready.items() if bundle == entry.bundle)
            if is_calm and not any(last_heard[peer] > position for peer in peers):
                yield f"a replicated service lost its last ready job: {entry}"


def with_calm(ledger: Sequence[Entry]) -> Iterator[tuple[Entry, bool]]:
    is_calm = False
    for entry in ledger:
        if entry.event in ("calm", "storm", "heal"):
            is_calm = entry.event == "calm"
        yield entry, is_calm


def lost_writes(ledger: Sequence[Entry]) -> Iterator[str]:
    """Each instance, and each backup, finds every write that was acknowledged before it began."""
    writes: dict[str, list[Entry]] = {}
    for entry in ledger:
        earlier = writes.setdefault(entry.subject, [])
        if entry.event == "wrote":
            earlier.append(entry)
        elif entry.event == "found" and earlier and entry.value < earlier[-1].value:
            yield f"a volume lost writes: {entry} has {entry.value} of {earlier[-1].value}"
        elif entry.event == "snapshot":
            due = max((write.value for write in earlier if write.at + CLOCK_RESOLUTION_SECONDS <= entry.at), default=0)
            if entry.value < due:
                yield f"a backup of {entry.subject} lacks writes: it has {entry.value} of {due}"


def ran_past_end(ledger: Sequence[Entry]) -> Iterator[str]:
    """Nothing runs past its end. The server sends the stop, so an outage postpones it."""
    ends: dict[str, float] = {}
    outages: set[str] = set()
    repaired_at = 0.0
    reported = set()
    for entry in ledger:
        if entry.event == "end":
            ends[entry.subject] = entry.value
        elif entry.event == "fault":
            outages.add(entry.subject)
        elif entry.event == "repair":
            outages.remove(entry.subject)
            repaired_at = entry.at
        elif entry.instance and entry.instance not in reported and not outages:
            end = ends.get(entry.bundle, math.inf)
            if entry.at > max(end, repaired_at) + END_SLACK_SECONDS:
                reported.add(entry.instance)
                yield f"a job ran {entry.at - end:.0f} s past its end: {entry}"


def status_differences(reported: set[Process], running: set[Process]) -> Iterator[str]:
    for process in sorted(reported - running):
        yield f"the status has a process that is not running: {process}"
    for process in sorted(running - reported):
        yield f"a process is missing from the status: {process}"


def logged_failures(name: str, log: str) -> Iterator[str]:
    for number, line in enumerate(log.splitlines(), 1):
        if LOGGED_FAILURE.search(line):
            yield f"{name}:{number} reports a failure: {line[:200]}"
