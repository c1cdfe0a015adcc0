"""Names the other bundles whose updates were waiting for a version that has been undone."""

from __future__ import annotations

from collections.abc import Collection

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.dependencies import is_update_waiting, list_dependents
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.names import Ref
from rmctl.store.db.transaction import Tx


def warn_of_waiting_bundles(tx: Tx, ref: Ref, undone: Collection[Ref]) -> list[str]:
    if ref.kind != "bundle" or ref not in undone:
        return []
    reader, waiting = Reader(tx, 0.0), set()
    for job in list_dependents(reader, ref.project, ref.name):
        owner = reader.by_name(Bundle, job.spec.bundle, job.project)
        if owner is not None and owner.ref not in undone and is_update_waiting(job, owner):
            waiting.add(owner.ref)
    return [
        f"{other} was waiting for the undone version, and keeps its old jobs; apply a fix, or run "
        f"{quoted('undo', other)}"
        for other in sorted(waiting)
    ]
