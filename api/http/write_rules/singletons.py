"""Completes the dependencies of `sbatch --dependency=singleton` with the jobs that were submitted concurrently."""

from __future__ import annotations

import re
from dataclasses import replace

from rmctl.api.http.envelope import Submission
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.names import MAX_DEPENDENCIES
from rmctl.resources.records.workload import SINGLETON_ANNOTATION, TITLE_ANNOTATION
from rmctl.store import listing, resources
from rmctl.store.db.transaction import Tx

NUMBER = re.compile(r"[0-9]{1,18}")


def with_unseen_namesakes(tx: Tx, submission: Submission) -> Submission:
    """Add the newest of them to `after`, up to its limit. A malformed spec is left for validation to report."""
    annotations = dict(submission.annotations)
    seen = annotations.pop(SINGLETON_ANNOTATION, "")
    if not NUMBER.fullmatch(seen):
        return submission
    match submission.spec.get("jobs"):
        case [dict() as entry]:
            after, uids = entry.get("after") or {}, entry.get("afterUids") or {}
        case _:
            return submission
    if not isinstance(after, dict) or not isinstance(uids, dict):
        return submission
    unseen = _list_namesakes(tx, submission, int(seen))[: max(0, MAX_DEPENDENCIES - len(after))]
    if not unseen:
        return replace(submission, annotations=annotations)
    after = {f"{bundle.name}/{bundle.spec.jobs[0].job_name}": "ended" for bundle in unseen} | after
    uids = {bundle.name: bundle.uid for bundle in unseen} | uids
    jobs = [entry | {"after": after, "afterUids": uids}]
    return replace(submission, annotations=annotations, spec={**submission.spec, "jobs": jobs})


def _list_namesakes(tx: Tx, submission: Submission, seen: int) -> list[Bundle]:
    """Return the project's bundles that have the same title and a higher number than `seen`, newest first."""
    unseen = {}
    for ref in listing.list_refs(tx, "bundle"):
        number = ref.name.removeprefix(submission.prefix)
        is_numbered = ref.name.startswith(submission.prefix) and NUMBER.fullmatch(number)
        if ref.project == submission.ref.project and is_numbered and int(number) > seen:
            unseen[int(number)] = resources.get(tx, ref)
    title = submission.annotations.get(TITLE_ANNOTATION)
    return [
        bundle
        for _, bundle in sorted(unseen.items(), reverse=True)
        if isinstance(bundle, Bundle) and not bundle.deleting and bundle.annotations.get(TITLE_ANNOTATION) == title
    ]
