"""The jobs that the arguments of `start` and `stop` select, and their state before the command."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus

from rmctl.cli.client.fetching import fetch, fetch_all, find_jobs
from rmctl.cli.client.kinds import JOB
from rmctl.cli.client.patching import patch
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, parse_bundle_name
from rmctl.cli.errors import ApiStatusError
from rmctl.cli.views.wire import Document, metadata, name, spec
from rmctl.resources.labels import BUNDLE_LABEL
from rmctl.resources.names import entry_name, job_key
from rmctl.resources.status.stop_order import start_ranks, stop_ranks


@dataclass(frozen=True)
class JobSelection:
    targets: Sequence[Target]
    whole_bundles: frozenset[str]
    """The bundles that were named instead of their jobs."""
    before: Mapping[str, Document]
    """All jobs of the targets' bundles, by name."""

    @classmethod
    def of(cls, session: Session, words: Sequence[str], *, manual: bool) -> JobSelection:
        targets = list(dict.fromkeys(find_jobs(session, words, manual=manual)))
        before: dict[str, Document] = {}
        for bundle in dict.fromkeys(map(_bundle_of, targets)):
            with suppress(ApiStatusError):  # the write reports the problem
                jobs = fetch_all(session, JOB, {"labelSelector": f"{BUNDLE_LABEL}={bundle}"}).items
                before |= {name(job): job for job in jobs}
        return cls(targets, frozenset(filter(None, map(parse_bundle_name, words))), before)

    def was_active(self, target: Target) -> bool:
        return target.name in self.before and _is_active(self.before[target.name])

    def stop_order(self, *, now: bool) -> list[Target]:
        ranks = stop_ranks(self.before, now=now)
        return sorted(self.targets, key=lambda target: ranks.get(target.name, float("inf")))

    def start_order(self) -> list[Target]:
        ranks = start_ranks(self.before)
        return sorted(self.targets, key=lambda target: ranks.get(target.name, 0))

    def patch(self, session: Session, changes: Document, order: Iterable[Target]) -> dict[Target, Document]:
        """Patch the jobs in `order`, and return them in the order of the arguments. Raises ApiStatusError.

        A bundle's job that has begun to be deleted is left out, unless no other job remains.
        """
        patched, skipped = {}, None
        for target in order:
            try:
                patched[target] = patch(session, target, changes)
            except ApiStatusError as error:
                if _bundle_of(target) not in self.whole_bundles or not _is_leaving(session, target, error):
                    raise
                skipped = error
        if skipped is not None and not patched:
            raise skipped
        return {target: patched[target] for target in self.targets if target in patched}

    def omitted_members(self, *, active: bool) -> Iterator[tuple[Target, list[Target]]]:
        """Yield each job that has its entry's name, with the unselected members that are active, or are not."""
        selected = {target.name for target in self.targets}
        others = [
            job
            for job in self.before.values()
            if name(job) not in selected and _is_active(job) == active and not metadata(job).get("deletionTimestamp")
        ]
        for target in self.targets:
            own = spec(self.before.get(target.name, {}))
            entry = (own.get("bundle"), own.get("role"), own.get("jobName"))
            if members := [Target(JOB, name(job)) for job in others if _entry_of(job) == entry]:
                yield target, members


def _bundle_of(target: Target) -> str:
    key = job_key(target.name)
    return "" if key is None else key.bundle


def _entry_of(job: Document) -> tuple[str, str, str]:
    return spec(job)["bundle"], spec(job)["role"], entry_name(spec(job))


def _is_active(job: Document) -> bool:
    return bool(spec(job).get("active", spec(job).get("startMode") != "manual"))


def _is_leaving(session: Session, target: Target, error: ApiStatusError) -> bool:
    """Return True if a write has failed because the job is being deleted, or is gone."""
    if error.code != HTTPStatus.CONFLICT:
        return error.code == HTTPStatus.NOT_FOUND
    try:
        return bool(metadata(fetch(session, target)).get("deletionTimestamp"))
    except ApiStatusError as second:
        return second.code == HTTPStatus.NOT_FOUND
