"""Names the bundles that set `metadata.generateName`, from a fleet-wide counter that never repeats a number."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from rmctl.api.http.envelope import Submission
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.write_rules import validation
from rmctl.api.http.write_rules.singletons import with_unseen_namesakes
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.labels import ID_LABEL
from rmctl.store import resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import epochs

LAST_ID = "last-id"
IDS_PER_SECOND = 1000
"""A restore's epoch is its Unix time. The lost database, even if it was itself restored, issued IDs more slowly."""


def assign(tx: Tx, submissions: Sequence[Submission], options: WriteOptions) -> Sequence[Submission]:
    """Give each submission that has a prefix the next free number, and reserve one more for each of its tasks."""
    if not any(submission.prefix for submission in submissions):
        return submissions
    last = max(meta.find(tx, LAST_ID) or 0, epochs.get_number(tx) * IDS_PER_SECOND)
    named, taken = list(submissions), {submission.ref for submission in submissions}
    for index, submission in enumerate(submissions):
        if not submission.prefix:
            continue
        candidates = ((each, submission.ref._replace(name=f"{submission.prefix}{each}")) for each in count(last + 1))
        number, ref = next((each, ref) for each, ref in candidates if ref not in taken and not resources.find(tx, ref))
        taken.add(ref)
        named[index] = replace(with_unseen_namesakes(tx, submission), ref=ref, system_labels={ID_LABEL: str(number)})
        last = number + _count_tasks(submission, options)
    meta.put(tx, LAST_ID, last)
    return named


def _count_tasks(submission: Submission, options: WriteOptions) -> int:
    spec = validation.check_spec(submission.ref.kind, submission.spec, options.validation).parsed
    return sum(entry.tasks.size for entry in spec.jobs if entry.tasks) if isinstance(spec, BundleSpec) else 0
