"""Resource summaries: parsed from the server's Table responses and printed as `get` rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from rmctl.cli.views.wire import Document, metadata, namespace, owner_generation, ready, status, title
from rmctl.resources.durations import format_age
from rmctl.resources.instants import instant
from rmctl.resources.names import TASK_KINDS

if TYPE_CHECKING:
    from rmctl.resources.status.health import ResourceHealth

PROJECT = "PROJECT"
HEADER = ("NAME", "READY", "REASON", "AGE", "WHERE", "DETAIL")
WIDE = ("GENERATION", "ADDRESS", "LABELS")
ScopeMessage = Callable[[str, str], str]
"""The type of `Session.scope_message`."""


class Summary(NamedTuple):
    """A table row.

    `document` has at least a kind and metadata. `headline` and `facts` are set only when fetching a single resource.
    """

    document: Document
    ready: str
    reason: str
    where: str = "-"
    detail: str = ""
    headline: str = ""
    facts: Sequence[Document] = ()
    stalled: bool = False
    measured: tuple[tuple[str, str], ...] = ()
    """The names and cells of the kind's extra columns."""
    is_borrowed: bool = False
    awaits_run: bool = False

    @property
    def health(self) -> ResourceHealth:
        from rmctl.resources.status.health import ResourceHealth

        kind = str(self.document.get("kind"))
        return ResourceHealth(
            kind, self.ready, self.reason, self.detail, self.stalled, self.is_borrowed, self.awaits_run
        )

    # These two avoid loading the reasons for a list of healthy resources.

    @property
    def is_finished(self) -> bool:
        return self.document.get("kind") in TASK_KINDS and self.health.is_finished

    @property
    def is_unready(self) -> bool:
        return self.ready != "True" and self.health.is_unready

    def scoped(self, scope: ScopeMessage) -> Summary:
        """Make the suggested commands refer to the resource's project."""
        project = namespace(self.document)
        return self._replace(detail=scope(self.detail, project), headline=scope(self.headline, project))


def read_table(response: Document, kind: str) -> list[Summary]:
    """Parse the rows of a Table. If the server sent a list or an object instead, derive plain summaries from it."""
    if response.get("kind") != "Table":
        items = response.get("items", [response])
        return [summary_from_condition({"apiVersion": "rmctl/v1", "kind": kind, **item}) for item in items]
    names = [column["name"] for column in response["columnDefinitions"]]
    summaries = []
    for row in response["rows"]:
        cells = dict(zip(names, map(str, row["cells"]), strict=True))
        document = {**row["object"], "apiVersion": "rmctl/v1", "kind": kind}
        line = (cells["Ready"], cells["Reason"], cells["Where"], cells["Detail"])
        details = (str(row.get("sentence", "")), row.get("facts", ()))
        measured = tuple((name.upper(), cell) for name, cell in cells.items() if name.upper() not in HEADER)
        stalled, is_borrowed = bool(row.get("stalled")), bool(row.get("ownReason"))
        summaries.append(Summary(document, *line, *details, stalled, measured, is_borrowed, bool(row.get("awaitsRun"))))
    return summaries


def summary_from_condition(document: Document) -> Summary:
    """Build a summary from a full document."""
    state = ready(document)
    return Summary(
        document,
        state.status,
        state.reason,
        detail=state.message,
        stalled=state.stalled,
        is_borrowed=state.is_borrowed,
        awaits_run=state.awaits_run,
    )


def first_line(summary: Summary) -> str:
    """Return the server's one-line summary of a resource or, if it has none, its name and detail."""
    return summary.headline or f"{title(summary.document)}: {summary.detail or summary.reason}"


class Layout(NamedTuple):
    """The columns of a list. `wide` requires full documents; `projects` adds a leading project column.

    `agents` adds the agent version to the wide columns, for node lists. `measured` names the kind's extra columns.
    """

    wide: bool = False
    projects: bool = False
    headers: bool = True
    agents: bool = False
    measured: tuple[str, ...] = ()

    def fitted_to(self, summaries: Sequence[Summary]) -> Layout:
        """Add the extra columns if every row has the same ones."""
        names = {tuple(name for name, _ in summary.measured) for summary in summaries}
        return self._replace(measured=names.pop()) if len(names) == 1 else self

    @property
    def header(self) -> tuple[str, ...]:
        agent = ("AGENT",) if self.agents else ()
        columns = (*HEADER[:-1], *self.measured, *((*WIDE, *agent) if self.wide else ()), HEADER[-1])
        return (PROJECT, *columns) if self.projects else columns

    @property
    def ready_column(self) -> int:
        return self.header.index("READY")

    def cells(self, summary: Summary, now: float) -> tuple[str, ...]:
        """Return a row's cells. `now` is in Unix seconds."""
        created = metadata(summary.document).get("creationTimestamp")
        age = format_age(now - instant(created)) if created else "-"
        project = (namespace(summary.document) or "-",) if self.projects else ()
        measured = (cell for name, cell in summary.measured if name in self.measured)
        leading = (*project, title(summary.document), summary.ready, summary.reason, age, summary.where, *measured)
        if not self.wide:
            return (*leading, summary.detail)
        agent = (str(status(summary.document).get("agentVersion") or "-"),) if self.agents else ()
        return (*leading, *_wide_cells(summary.document), *agent, summary.detail)


def _wide_cells(document: Document) -> tuple[str, ...]:
    """Return the wide columns. System labels are omitted: they repeat the name, and `describe` shows them."""
    from rmctl.resources.labels import SYSTEM

    generation, observed = metadata(document).get("generation", 0), status(document).get("observedGeneration", 0)
    user_labels = (
        pair for pair in sorted((metadata(document).get("labels") or {}).items()) if not pair[0].startswith(SYSTEM)
    )
    labels = ",".join(f"{key}={value}" for key, value in user_labels)
    shown = owner_generation(document) or f"{observed}/{generation}"
    return (str(shown), str(status(document).get("address") or "-"), labels or "-")


def not_ready(summaries: Sequence[Summary]) -> list[Document]:
    """Return the resources that have a problem. Owned resources come first, since they explain their owners' state."""
    unready = [summary.document for summary in summaries if summary.is_unready]
    return sorted(unready, key=lambda document: not metadata(document).get("ownerReferences"))
