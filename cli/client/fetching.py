"""Objects, lists and summaries from the server."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from http.client import HTTPConnection
from typing import Any, NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.http import Client
from rmctl.cli.client.kinds import BUNDLE, JOB, RESERVATION, KindName, discovered, find_kind
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, bundle_named, jobs
from rmctl.cli.errors import UsageProblem
from rmctl.cli.output.terminal import say
from rmctl.cli.views.summary import Summary, read_table
from rmctl.cli.views.wire import Document, name, project_and_name, spec, status
from rmctl.resources.names import JobKey, job_key

RESERVATION_ORDER = 40
"""Before bundles, which may run in them."""
BUNDLES_PER_SELECTOR = 64
"""The server's limit on the values of one expression."""
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"


class Listed(NamedTuple):
    """`revision` is the counter at the snapshot."""

    items: list[Document]
    revision: str


class TableClient(Client):
    """Asks for tables, as kubectl does, where a plain client asks for objects."""

    def _connect(self) -> HTTPConnection:
        connection = super()._connect()
        request = connection.request

        def request_table(method: str, url: str, body: Any, headers: Mapping[str, str]) -> None:
            request(method, url, body, {**headers, "Accept": TABLE})

        connection.request = request_table  # type: ignore[method-assign,assignment]
        return connection


def fetch(session: Session, target: Target) -> Document:
    """Raises ServerRefused if the resource does not exist."""
    return session.client.get(paths.item(target, target.project or session.project))


def fetch_all(session: Session, kind: KindName, query: Mapping[str, str] | None = None, project: str = "") -> Listed:
    """All resources of a kind in the project, with `kind` and `apiVersion` on each."""
    answer = session.client.get(paths.collection(kind, project or session.project), query)
    items = [{"apiVersion": "rmctl/v1", "kind": kind.name, **item} for item in answer.get("items", ())]
    return Listed(items, str((answer.get("metadata") or {}).get("resourceVersion", "")))


def select_targets(session: Session, kind: KindName, selector: str) -> list[Target]:
    """The resources in the project that match a label selector, by name. Says so if there are none.

    Raises UsageProblem for an empty selector, which would match everything.
    """
    items = _select(session, kind, selector)
    if not items:
        say(f"no {kind.plural} match {selector}" + (f" in project {session.project}" if kind.namespaced else ""))
    return [Target(kind, item["metadata"]["name"], key=item["metadata"].get("key", "")) for item in items]


def select_jobs(session: Session, selector: str) -> list[JobKey]:
    """The jobs that match, or else those of the bundles that match, since jobs do not inherit a bundle's labels."""
    items = _select(session, JOB, selector)
    if not items:
        bundles = [name(bundle) for bundle in _select(session, BUNDLE, selector)]
        for start in range(0, len(bundles), BUNDLES_PER_SELECTOR):
            names = ",".join(bundles[start : start + BUNDLES_PER_SELECTOR])
            items += _select(session, JOB, f"rmctl/bundle in ({names})")
    if not items:
        say(f"no jobs or bundles match {selector} in project {session.project}")
    return sorted(key for item in items if (key := job_key(item["metadata"]["name"])) is not None)


def _select(session: Session, kind: KindName, selector: str) -> list[Document]:
    if not selector.strip():
        raise UsageProblem("-l: the selector is empty; write one such as team=web")
    return sorted(fetch_all(session, kind, {"labelSelector": selector}).items, key=project_and_name)


def find_jobs(session: Session, words: Sequence[str], *, manual: bool) -> list[Target]:
    """The jobs that `words` name. A bundle stands for its jobs, without `manual` for those that start by themselves.

    Raises UsageProblem if it has none, and ServerRefused for a bundle that does not exist.
    """
    if find_kind(words[0]) == JOB:
        return jobs(words)
    found = []
    for word in words:
        bundle = bundle_named(word)
        found += jobs([word]) if bundle is None else _jobs_of(session, bundle, manual=manual)
    return found


def _jobs_of(session: Session, bundle: str, *, manual: bool) -> list[Target]:
    listed = fetch_all(session, JOB, {"labelSelector": f"rmctl/bundle={bundle}"}).items
    if not listed:
        if not status(fetch(session, Target(BUNDLE, bundle))).get("observedGeneration"):
            waits = f"bundle/{bundle} has no jobs yet: it waits for its turn"
            raise UsageProblem(waits, hint=f"rmctl reconcile bundle/{bundle}")
        raise UsageProblem(f"bundle/{bundle} has no jobs")
    found = [Target(JOB, name(job)) for job in listed if manual or spec(job).get("startMode") != "manual"]
    if not found:
        example = spec(listed[0]).get("jobName")
        raise UsageProblem(f"the jobs of bundle/{bundle} have startMode manual; name one, such as {bundle}/{example}")
    return found


def table_client(session: Session) -> TableClient:
    """For the server of the session, on a connection of its own."""
    client = TableClient(session.client.address, session.client.access)
    client.printed_warnings = session.client.printed_warnings
    return client


def fetch_summaries(
    session: Session, targets: Sequence[Target], query: Mapping[str, str], *, whole: bool = False
) -> list[Summary]:
    """By target, then by project and name. `whole` documents cost more than their metadata. Raises ServerRefused."""
    asked = {**query, "includeObject": "Object" if whole else "Metadata"}
    found = []
    with closing(table_client(session)) as client:
        for target in targets:
            project = target.project or session.project
            path = paths.item(target, project) if target.name else paths.collection(target.kind, project)
            rows = read_table(client.get(path, asked), target.kind.name)
            found += sorted(rows, key=lambda row: project_and_name(row.document))
        session.client.is_limited |= client.is_limited
    return found


def served_kinds(session: Session) -> list[KindName]:
    """The kinds of this server in the order of `get resources`; an older server has fewer than this client knows."""
    return sorted(discovered(session.client), key=_place)


def _place(kind: KindName) -> tuple[int, str]:
    return (RESERVATION_ORDER if kind.name == RESERVATION.name else kind.order, kind.name)
