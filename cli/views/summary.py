"""The line that the server writes about each resource, read from its tables and printed as rows of `get`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.cli.views.wire import Document, metadata, namespace, ready, status, title
from rmctl.resources.durations import format_age
from rmctl.resources.instants import instant
from rmctl.resources.records import progress

PROJECT = "PROJECT"
HEADER = ("NAME", "READY", "REASON", "AGE", "WHERE", "DETAIL")
WIDE = ("GENERATION", "ADDRESS", "LABELS")


class Summary(NamedTuple):
    """`document` has at least its kind and its metadata. Only a single resource has `sentence` and `facts`."""

    document: Document
    ready: str
    reason: str
    where: str = "-"
    detail: str = ""
    sentence: str = ""
    facts: Sequence[Document] = ()

    @property
    def is_problem(self) -> bool:
        """Whether the resource is not ready, and should be: a drain under way, for one, is no problem."""
        return progress.is_problem(str(self.document.get("kind")), self.ready, self.reason)

    @property
    def is_finished(self) -> bool:
        """Whether lists leave it out unless `--all` is given."""
        return progress.is_finished(str(self.document.get("kind")), self.reason)


def read_table(answer: Document, kind: str) -> list[Summary]:
    """The rows of a Table. A server that sends a list or an object instead gets plain summaries."""
    if answer.get("kind") != "Table":
        items = answer.get("items", [answer])
        return [summarize_plainly({"apiVersion": "rmctl/v1", "kind": kind, **item}) for item in items]
    names = [column["name"] for column in answer["columnDefinitions"]]
    found = []
    for row in answer["rows"]:
        cells = dict(zip(names, map(str, row["cells"]), strict=True))
        document = {**row["object"], "apiVersion": "rmctl/v1", "kind": kind}
        line = (cells["Ready"], cells["Reason"], cells["Where"], cells["Detail"])
        found.append(Summary(document, *line, str(row.get("sentence", "")), row.get("facts", ())))
    return found


def summarize_plainly(document: Document) -> Summary:
    """What the Ready condition says, word for word."""
    state = ready(document)
    return Summary(document, state.status, state.reason, detail=state.message)


def first_line(summary: Summary) -> str:
    """The server's sentence about a resource; from an older server, its name and its detail."""
    return summary.sentence or f"{title(summary.document)}: {summary.detail or summary.reason}"


class Layout(NamedTuple):
    """The columns of a list. Those of `wide` need whole documents; `projects` adds a first one.

    `agents` adds the agent's version to the wide columns, for a list of nodes.
    """

    wide: bool = False
    projects: bool = False
    headers: bool = True
    agents: bool = False

    @property
    def header(self) -> tuple[str, ...]:
        agent = ("AGENT",) if self.agents else ()
        columns = (*HEADER[:-1], *WIDE, *agent, HEADER[-1]) if self.wide else HEADER
        return (PROJECT, *columns) if self.projects else columns

    @property
    def ready_column(self) -> int:
        return self.header.index("READY")

    def cells(self, summary: Summary, now: float) -> tuple[str, ...]:
        """`now` in unix seconds."""
        created = metadata(summary.document).get("creationTimestamp")
        age = format_age(now - instant(created)) if created else "-"
        project = (namespace(summary.document) or "-",) if self.projects else ()
        left = (*project, title(summary.document), summary.ready, summary.reason, age, summary.where)
        if not self.wide:
            return (*left, summary.detail)
        agent = (str(status(summary.document).get("agentVersion") or "-"),) if self.agents else ()
        return (*left, *_wide_cells(summary.document), *agent, summary.detail)


def _wide_cells(document: Document) -> tuple[str, ...]:
    """Without the labels that rmctl sets: they repeat the name, and `describe` has them."""
    from rmctl.resources.labels import SYSTEM

    generation, observed = metadata(document).get("generation", 0), status(document).get("observedGeneration", 0)
    own = (pair for pair in sorted((metadata(document).get("labels") or {}).items()) if not pair[0].startswith(SYSTEM))
    labels = ",".join(f"{key}={value}" for key, value in own)
    return (f"{observed}/{generation}", str(status(document).get("address") or "-"), labels or "-")


def not_ready(found: Sequence[Summary]) -> list[Document]:
    """The resources with a problem, owned ones first: their state explains that of their owners."""
    bad = [summary.document for summary in found if summary.is_problem]
    return sorted(bad, key=lambda document: not metadata(document).get("ownerReferences"))
