"""An index of all resources in memory, by which pages search, sort and count them without reading their rows.

It only saves work: it is made from the store, follows its log of changes, and a server that starts makes a new one.
"""

from __future__ import annotations

import json
import threading
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from operator import attrgetter
from sys import intern
from typing import Any, NamedTuple

from rmctl.api.http.summary import moment
from rmctl.resources.defaults import pool_of
from rmctl.resources.names import Ref, shown
from rmctl.resources.records import progress
from rmctl.resources.records.messages import on_one_line
from rmctl.resources.resource import KEY_ANNOTATION
from rmctl.store import changes, listing
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.resource_rows import verified

MOST_CHANGES = 20_000
"""After more revisions, reading everything is faster than following them."""
UNDER_WAY = frozenset(
    {"-", "Starting", "Stopping", "Scheduled", "RollingOut", "Booting", "Deleting", "Busy", "Reloading", "Replacing"}
)
"""Reasons of resources that are not ready for a moment."""
PATIENCE_SECONDS = 300.0
IN_ORDER = attrgetter("name", "project", "uid")
NO_LABELS: Mapping[str, str] = {}


class Line(NamedTuple):
    """The columns that lists search and sort by; `name` is the one that people use.

    `since` is the last change of `ready`, or 0 for a resource that has not been reconciled since its last change.
    """

    uid: str
    kind: str
    project: str
    stored_name: str
    name: str
    owner: str | None
    ready: str
    reason: str
    message: str
    since: float
    stalled: bool
    down: bool
    node: str
    pool: str
    tier: str
    restarts: int
    created_at: float
    labels: Mapping[str, str]
    pending: bool
    elastic: bool
    """Whether it is a pool that orders machines."""
    held: str
    """The reason why a pool does not replace its lost nodes, or empty."""

    @property
    def is_finished(self) -> bool:
        return progress.is_finished(self.kind, self.reason)

    def is_problem(self, now: float) -> bool:
        """Whether it needs attention. Work under way does so only if it takes long."""
        if not progress.is_problem(self.kind, self.ready, self.reason) or self.is_finished:
            return False
        return self.stalled or self.reason not in UNDER_WAY or bool(self.since and now - self.since >= PATIENCE_SECONDS)

    def look(self, now: float) -> str:
        """The style of its state."""
        if self.ready == "True":
            return "good"
        return ("unsure" if self.ready == "Unknown" else "bad") if self.is_problem(now) else "idle"


@dataclass(frozen=True)
class Lines:
    """All lines as of one revision. `corrupt` are the resources whose rows do not match their checksum."""

    revision: int
    by_kind: Mapping[str, tuple[Line, ...]]
    """Each in the order of `IN_ORDER`."""
    odd: Mapping[str, Line]
    """By uid, the lines that are not ready, down or pending."""
    projects: tuple[str, ...]
    """`default` and every project that has resources."""
    corrupt: tuple[Ref, ...]
    limited_to: frozenset[str] | None = None
    """The projects of a limited reader, whose pages show nothing about the fleet."""

    def within(self, projects: frozenset[str] | None) -> Lines:
        """The lines in these projects, without those of fleet-wide kinds. None keeps all lines."""
        if projects is None:
            return self
        kinds = {kind: tuple(line for line in of if line.project in projects) for kind, of in self.by_kind.items()}
        return Lines(
            self.revision,
            {kind: of for kind, of in kinds.items() if of},
            {uid: line for uid, line in self.odd.items() if line.project in projects},
            tuple(sorted(projects)),
            tuple(ref for ref in self.corrupt if ref.project in projects),
            projects,
        )

    def __len__(self) -> int:
        return sum(map(len, self.by_kind.values()))

    def problems(self, now: float) -> tuple[Line, ...]:
        return tuple(line for line in self.odd.values() if line.is_problem(now))

    def changing(self) -> int:
        """The number of resources that are not ready, and not finished."""
        return sum(line.ready != "True" and not line.is_finished for line in self.odd.values())

    def of(self, kind: str) -> tuple[Line, ...]:
        return self.by_kind.get(kind, ())


class Index:
    """Shared by all readers: the first one after a change brings it up to date."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clear()

    def _clear(self) -> None:
        self._lines: dict[str, Line] = {}
        self._ordered: dict[str, list[Line]] = {}
        self._unchanged: dict[str, tuple[Line, ...]] = {}
        """The kinds that readers have, and that need no new copy."""
        self._odd: dict[str, Line] = {}
        self._projects = Counter({"default": 1})
        self._corrupt: dict[str, Ref] = {}
        self._found: Lines | None = None

    def read(self, tx: Tx) -> Lines:
        """At least as new as the snapshot of the transaction."""
        with self._lock:
            head = changes.head(tx)
            if self._found is None or self._found.revision < head:
                self._follow(tx, head)
                kinds = {kind: self._unchanged.get(kind) or tuple(of) for kind, of in self._ordered.items() if of}
                projects = tuple(sorted(name for name, number in self._projects.items() if name and number))
                self._found = Lines(head, kinds, dict(self._odd), projects, tuple(self._corrupt.values()))
                self._unchanged = dict(kinds)
            return self._found

    def _follow(self, tx: Tx, head: int) -> None:
        known = None if self._found is None else self._found.revision
        if known is None or head - known > MOST_CHANGES or changes.oldest(tx) > known + 1:
            self._clear()
            self._put(listing.everything(tx))
            return
        changed = listing.changed_since(tx, known)
        for uid in changed:
            self._drop(uid)
        self._put(listing.rows_of(tx, changed))

    def _drop(self, uid: str) -> None:
        self._corrupt.pop(uid, None)
        self._odd.pop(uid, None)
        line = self._lines.pop(uid, None)
        if line is not None:
            ordered = self._ordered[line.kind]
            del ordered[bisect_left(ordered, IN_ORDER(line), key=IN_ORDER)]
            self._unchanged.pop(line.kind, None)
            self._projects[line.project] -= 1

    def _put(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self._drop(row.uid)
            try:
                line = self._lines[row.uid] = line_of(verified(row))
            except Corrupt as error:
                self._corrupt[row.uid] = error.ref
                continue
            insort(self._ordered.setdefault(line.kind, []), line, key=IN_ORDER)
            self._unchanged.pop(line.kind, None)
            self._projects[line.project] += 1
            if line.ready != "True" or line.down or line.pending:
                self._odd[line.uid] = line


def line_of(row: Any) -> Line:
    """The line of a row whose checksum is right. Lines share their common words, which makes scans faster."""
    status, spec = json.loads(row.status), json.loads(row.spec)
    conditions = {one["type"]: one for one in status.get("conditions") or ()}
    ready, held = conditions.get("Ready"), conditions.get("RemediationHeld", {})
    if row.deletion_timestamp is not None:
        state = ("False", "Deleting", "is being deleted", row.deletion_timestamp)
    elif ready is None or (status.get("observedGeneration") or 0) < row.generation:
        state = ("Unknown", "-", "has not been reconciled since its last change", 0.0 if ready else row.created_at)
    else:
        since = moment(ready.get("lastTransitionTime")) or row.created_at
        state = (intern(ready["status"]), intern(ready["reason"]), on_one_line(ready.get("message") or ""), since)
    key = json.loads(row.annotations).get(KEY_ANNOTATION) if KEY_ANNOTATION in row.annotations else None
    return Line(
        row.uid,
        intern(row.kind),
        intern(row.project),
        row.name,
        shown(row.kind, key or row.name).partition("/")[2],
        row.owner or None,
        *state,
        stalled=conditions.get("Stalled", {}).get("status") == "True",
        down=conditions.get("Available", {}).get("status") == "False",
        node=_text(status.get("node")) or (_text(spec.get("node")) if row.kind in ("drain", "interruption") else ""),
        pool=_text(pool_of(row.kind, spec)),
        tier=_text(spec.get("tier")),
        restarts=_restarts(status.get("restarts")),
        created_at=row.created_at,
        labels=NO_LABELS if row.labels == "{}" else json.loads(row.labels),
        pending=status.get("phase") == "pending",
        elastic=row.kind == "pool" and any(tier.get("scaleOut") == "elastic" for tier in spec.get("tiers") or ()),
        held=_text(held.get("message")) if held.get("status") == "True" else "",
    )


def _text(value: object) -> str:
    return intern(value) if isinstance(value, str) else ""


def _restarts(value: object) -> int:
    """Those of the last hour. Other kinds may have a field of this name with another meaning."""
    found = value.get("lastHour") if isinstance(value, dict) else None
    return found if isinstance(found, int) else 0
