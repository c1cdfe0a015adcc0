"""`ctx.prune`, `ctx.scale` and `ctx.restart`, which use the same functions as the commands. All raise Problem."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import pairwise

from rmctl.api.http import envelope
from rmctl.api.http.access import audit
from rmctl.api.http.operations import pruning, scaling
from rmctl.api.http.owners import safeguards
from rmctl.api.http.owners.authority import Authority
from rmctl.api.http.problems import conflict
from rmctl.api.http.resources import writes
from rmctl.api.http.write_rules import field_ownership
from rmctl.api.http.write_rules.job_writes import VERBS_MANAGER
from rmctl.api.http.write_rules.references import References
from rmctl.api.http.write_rules.volumes import describe_volumes
from rmctl.resources.commands import quoted
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.registry import BY_NAME
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import declarations, generations


def prune(tx: Tx, authority: Authority, kinds: Mapping[str, bool], owned: Collection[Ref]) -> dict[Ref, list[Ref]]:
    """Delete the omitted children. Those that are still in use are kept, and returned with their users.

    `kinds` maps each kind to its `with_data`.
    """
    omitted = {
        child.ref: child
        for child in resources.children(tx, authority.owner.uid)
        if child.ref.kind in kinds and child.ref not in owned and not child.deleting
        if declarations.find(tx, child.uid) is not None
    }
    kept = pruning.find_kept(tx, omitted, authority.owner.project, owned)
    for ref, child in omitted.items():
        if ref not in kept:
            safeguards.check_deletion(tx, child, with_data=kinds[ref.kind])
            writes.delete(tx, ref, authority.caller)
    return kept


def scale(tx: Tx, authority: Authority, ref: Ref, job: str, count: int) -> None:
    writes.get_live(tx, ref, None)
    wanted = scaling.ScaleRequest(job, count, delete_volumes=True)  # refused below, with advice that applies here
    result = scaling.scale(tx, ref, wanted, authority.options(), References(tx, criteria=authority.criteria))
    if lost := result.interrupted.volumes:
        command = quoted("scale", f"{ref.name}/{job}".rstrip("/"), str(count), "--delete-volumes", project=ref.project)
        hint = f"if the data is no longer needed, run {command}"
        raise conflict(ref, f"scaling down would delete volumes: {describe_volumes(lost)}", hint=hint)
    safeguards.check_ended_jobs(tx, result)
    audit.record_write(tx, authority.caller, result.resource, result.outcome, spec_changed=result.spec_changed)


def restart(tx: Tx, authority: Authority, ref: Ref) -> None:
    live = writes.get_live(tx, ref, None)
    if any(entry.tasks for entry in live.spec.jobs):
        raise conflict(ref, "has an array, whose restart needs `rmctl restart` with --failed or --all")
    restarts = (
        newer.at or 0.0
        for newer, older in pairwise(generations.of(tx, live.uid))
        if newer.written_by == authority.caller.name
        and newer.document.get("restartedAt") != older.document.get("restartedAt")
    )
    safeguards.check_rate(tx, ref, restarts, hint="record the restart's cause in the status, and restart only once")
    spec = {**live.document, "restartedAt": rfc3339(tx.now)}
    patched = envelope.Submission(BY_NAME[ref.kind], ref, spec), {**field_ownership.owned_fields(live), "spec": spec}
    lookups = References(tx, criteria=authority.criteria)
    result = writes.change(tx, ref, lambda _tx, _live: patched, authority.options(VERBS_MANAGER), lookups)
    audit.record_write(tx, authority.caller, result.resource, result.outcome)
