"""Converts `--dependency` to a job entry's `after`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import BUNDLE
from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError
from rmctl.cli.manifests.one_off import JOB_NAME
from rmctl.cli.slurm.allocation import NAME_PREFIX
from rmctl.cli.slurm.options import Options
from rmctl.cli.slurm.values import Dependencies
from rmctl.cli.views.wire import Document, metadata, name, spec, status
from rmctl.resources.names import MAX_DEPENDENCIES
from rmctl.resources.records.workload import SINGLETON_ANNOTATION, TITLE_ANNOTATION


class Awaited(NamedTuple):
    after: dict[str, str]
    after_uids: dict[str, str]
    annotations: dict[str, str]


def resolve(session: Session, options: Options, title: str) -> Awaited:
    """Raises CliError."""
    wanted: Dependencies = options.value("dependency", Dependencies())
    collection = paths.collection(BUNDLE, session.project)
    awaited: list[tuple[Document, str]] = []
    annotations = {}
    if wanted.is_singleton:
        bundles = session.client.get(collection)["items"]
        awaited += [(bundle, "ended") for bundle in namesakes(bundles, title, MAX_DEPENDENCIES - len(wanted.goals))]
        numbers = (name(bundle).removeprefix(NAME_PREFIX) for bundle in bundles if _title(bundle) is not None)
        annotations[SINGLETON_ANNOTATION] = str(max(map(int, filter(str.isdecimal, numbers)), default=0))
    for number, goal in wanted.goals.items():
        try:
            awaited.append((session.client.get(f"{collection}/{NAME_PREFIX}{number}"), goal))
        except ApiStatusError as error:
            if error.code != 404:
                raise
            raise options.error("dependency", f"project {session.project} has no job or array {number}") from None
    after = {_key(bundle): goal for bundle, goal in awaited}
    if len(after) > MAX_DEPENDENCIES:
        problem = f"the job would wait for {len(after)} jobs, but the maximum is {MAX_DEPENDENCIES}"
        raise options.error("dependency", problem, hint="submit the other jobs as one array")
    return Awaited(after, {name(bundle): metadata(bundle)["uid"] for bundle, _ in awaited}, annotations)


def namesakes(bundles: Iterable[Document], title: str, limit: int) -> list[Document]:
    """Return the unfinished jobs with this name. Beyond `limit`, omit the oldest that another of them waits for.

    This reads bundles instead of the workload, which lists a job only a moment after it was submitted.
    """
    same = [each for each in bundles if _title(each) == title and not _has_ended(each)]
    same.sort(key=lambda bundle: (len(name(bundle)), name(bundle)))
    implied = {key for bundle in same for key in spec(bundle)["jobs"][0].get("after") or ()}
    omitted = [key for key in map(_key, same) if key in implied][: max(0, len(same) - limit)]
    return [bundle for bundle in same if _key(bundle) not in omitted]


def _key(bundle: Document) -> str:
    return f"{name(bundle)}/{JOB_NAME}"


def _title(bundle: Document) -> str | None:
    """Return None unless the bundle is a submitted job."""
    if not name(bundle).startswith(NAME_PREFIX) or spec(bundle)["jobs"][0]["jobName"] != JOB_NAME:
        return None
    title: str | None = metadata(bundle).get("annotations", {}).get(TITLE_ANNOTATION)
    return title


def _has_ended(bundle: Document) -> bool:
    """A bundle that is being deleted can never satisfy a dependency."""
    counts = status(bundle).get("jobs") or {}
    is_complete = 0 < counts.get("total", 0) == counts.get("completed", 0) + counts.get("dropped", 0)
    return is_complete or bool(metadata(bundle).get("deletionTimestamp"))
