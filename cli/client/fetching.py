"""Fetches resources, lists and summaries from the server."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from typing import NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import BUNDLE, JOB, RESERVATION, KindName, discover_kinds, find_kind
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, jobs, parse_bundle_name
from rmctl.cli.client.transport.http import ApiClient
from rmctl.cli.errors import ApiStatusError, UsageError
from rmctl.cli.output.terminal import print_info
from rmctl.cli.views.summary import Summary, read_table
from rmctl.cli.views.wire import Document, metadata, name, project_and_name, status
from rmctl.resources.names import JobKey, job_key, label_problem

RESERVATION_ORDER = 40
"""Reservations sort before bundles, which may run inside them."""
BUNDLES_PER_SELECTOR = 64
"""The server's limit on the number of values in one selector expression."""
TABLE_MEDIA_TYPE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"


class ResourceList(NamedTuple):
    """The items of a list response, and the store revision at which they were read."""

    items: list[Document]
    revision: str


def fetch(session: Session, target: Target) -> Document:
    """Fetch one resource. Raises ApiStatusError if it does not exist."""
    return session.client.get(session.path_of(target))


def find(session: Session, target: Target) -> Document | None:
    """Fetch one resource, or return None if it does not exist."""
    try:
        return fetch(session, target)
    except ApiStatusError as error:
        if error.code != HTTPStatus.NOT_FOUND:
            raise
        return None


def exists(session: Session, target: Target) -> bool:
    """Return False if the resource does not exist, or if the caller may not read it."""
    try:
        fetch(session, target)
    except ApiStatusError as error:
        if error.code not in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
            raise
        return False
    return True


def has_bundle(session: Session, word: str) -> bool:
    return not label_problem(word) and exists(session, Target(BUNDLE, word))


def mention_bundle(session: Session, word: str) -> None:
    """Point to a bundle whose name `get` has read as a kind. Scripts, which select an output format, get no notice."""
    if session.flags.output not in (None, "wide"):
        return
    with suppress(ApiStatusError):  # the notice must not fail the command
        if word in map(name, fetch_all(session, BUNDLE, {"fieldSelector": f"metadata.name={word}"}).items):
            print_info(f'A bundle is also named "{word}": {session.command("get", Target(BUNDLE, word))}')


def fetch_all(
    session: Session, kind: KindName, query: Mapping[str, str] | None = None, project: str = ""
) -> ResourceList:
    """List the project's resources of a kind, filling in `kind` and `apiVersion` on each item."""
    response = session.client.get(paths.collection(kind, project or session.project), query)
    items = [{"apiVersion": "rmctl/v1", "kind": kind.name, **item} for item in response.get("items", ())]
    return ResourceList(items, str((response.get("metadata") or {}).get("resourceVersion", "")))


def fetch_jobs(session: Session, bundle: str, project: str = "") -> list[Document]:
    """List a bundle's jobs. A bundle that does not exist has none."""
    return fetch_all(session, JOB, {"labelSelector": f"rmctl/bundle={bundle}"}, project).items


def with_usage(session: Session, jobs: list[Document], *, all_projects: bool) -> list[Document]:
    """Add the field `usage` to the jobs that have a recent sample."""
    response = session.client.get(paths.USAGE, None if all_projects else {"project": session.project})
    usages = {usage["uid"]: usage for usage in response["items"]}
    return [{**job, "usage": usage} if (usage := usages.get(metadata(job).get("uid"))) else job for job in jobs]


def select_targets(session: Session, kind: KindName, selector: str) -> list[Target]:
    """Return the project's resources that match a label selector, sorted by name. Prints a notice if none match.

    Raises UsageError for an empty selector, which would match everything.
    """
    items = _select(session, kind, selector)
    if not items:
        print_info(f"no {kind.plural} match {selector}" + (f" in project {session.project}" if kind.namespaced else ""))
    return [Target(kind, item["metadata"]["name"], key=item["metadata"].get("key", "")) for item in items]


def select_jobs(session: Session, selector: str) -> list[JobKey]:
    """Return the jobs that match a selector or, if none do, the jobs of the bundles that match it.

    The fallback is needed because jobs do not inherit their bundle's labels.
    """
    items = _select(session, JOB, selector)
    if not items:
        bundles = [name(bundle) for bundle in _select(session, BUNDLE, selector)]
        for start in range(0, len(bundles), BUNDLES_PER_SELECTOR):
            names = ",".join(bundles[start : start + BUNDLES_PER_SELECTOR])
            items += _select(session, JOB, f"rmctl/bundle in ({names})")
    if not items:
        print_info(f"no jobs or bundles match {selector} in project {session.project}")
    return sorted(key for item in items if (key := job_key(item["metadata"]["name"])) is not None)


def select_jobs_by_bundle(
    session: Session, what: list[str], selector: str, *, all_projects: bool
) -> tuple[list[str], str]:
    """Rewrite `jobs BUNDLE…` as `jobs` with a label selector. Other arguments are returned unchanged."""
    kind, *names = what
    if all_projects or not names or find_kind(kind) != JOB or not all(has_bundle(session, word) for word in names):
        return what, selector
    bundles = f"rmctl/bundle in ({','.join(names)})"
    return [kind], f"{bundles},{selector}" if selector else bundles


def _select(session: Session, kind: KindName, selector: str) -> list[Document]:
    if not selector.strip():
        raise UsageError("-l: the selector is empty; specify a selector such as team=web")
    return sorted(fetch_all(session, kind, {"labelSelector": selector}).items, key=project_and_name)


def parse_jobs(words: Sequence[str]) -> list[Target]:
    """Parse arguments that name jobs, or bundles that stand for their jobs."""
    if find_kind(words[0]) == JOB:
        return jobs(words)
    return [Target(BUNDLE, bundle) if (bundle := parse_bundle_name(word)) else jobs([word])[0] for word in words]


def find_jobs(session: Session, words: Sequence[str]) -> list[Target]:
    """Expand each bundle to its jobs. Raises UsageError if it has none, and ApiStatusError if it does not exist."""
    resolved = []
    for target in parse_jobs(words):
        resolved += [target] if target.kind == JOB else _jobs_of(session, target.name)
    return resolved


def find_job(session: Session, *words: str) -> Target:
    """Resolve a job's name, or the name of a bundle with one job."""
    first, *others = find_jobs(session, words)
    if others:
        raise UsageError(f'"{words[0]}" has {len(others) + 1} jobs; name one of them, such as {first}')
    return first


def _jobs_of(session: Session, bundle: str) -> list[Target]:
    bundle_jobs = fetch_jobs(session, bundle)
    if not bundle_jobs:
        if not status(fetch(session, Target(BUNDLE, bundle))).get("observedGeneration"):
            problem = f"bundle/{bundle} has no jobs yet: it is waiting to be reconciled"
            raise UsageError(problem, hint=session.command("reconcile", Target(BUNDLE, bundle)))
        raise UsageError(f"bundle/{bundle} has no jobs")
    # If all jobs are being deleted, the server says so.
    bundle_jobs = [job for job in bundle_jobs if not metadata(job).get("deletionTimestamp")] or bundle_jobs
    return [Target(JOB, name(job)) for job in bundle_jobs]


def table_client(session: Session) -> ApiClient:
    """Return a separate client that requests Table responses, as kubectl does, instead of full objects."""
    client = ApiClient(session.client.addresses, session.client.credentials)
    client.extra_headers["Accept"] = TABLE_MEDIA_TYPE
    client.printed_warnings = session.client.printed_warnings
    client.server = session.client.server
    return client


def fetch_summaries(
    session: Session, targets: Sequence[Target], query: Mapping[str, str], *, full_objects: bool = False
) -> list[Summary]:
    """Fetch summaries, ordered by target, project and name. Raises ApiStatusError.

    If `full_objects` is true, each summary includes the full document, which is more expensive than metadata alone.
    """
    table_query = {**query, "includeObject": "Object" if full_objects else "Metadata"}
    summaries = []
    with closing(table_client(session)) as client:
        for target in targets:
            project = target.project or session.project
            path = paths.item(target, project) if target.name else paths.collection(target.kind, project)
            table = read_table(client.get(path, table_query), target.kind.name)
            rows = (row.scoped(session.scope_message) for row in table)
            summaries += sorted(rows, key=lambda row: project_and_name(row.document))
        session.client.is_limited |= client.is_limited
    return summaries


def served_kinds(session: Session) -> list[KindName]:
    """Return the server's kinds in `get resources` order."""
    return sorted(discover_kinds(session.client), key=_display_order)


def _display_order(kind: KindName) -> tuple[int, str]:
    return (RESERVATION_ORDER if kind.name == RESERVATION.name else kind.order, kind.name)


def has_custom_servers(session: Session) -> bool:
    return any(kind.plural == "servers" for kind in served_kinds(session))
