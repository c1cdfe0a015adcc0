"""`ctx.prune`: deletes or releases the children that a reconcile has omitted, unless they must wait."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

from pydantic import ValidationError

from rmctl.api.http.operations import pruning
from rmctl.api.http.owners import safeguards
from rmctl.api.http.owners.authority import Authority
from rmctl.api.http.owners.children import Child
from rmctl.api.http.owners.safeguards import MustWait
from rmctl.api.http.write_rules.references import References
from rmctl.api.http.write_rules.scaled_counts import entries_of
from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.controllers.workloads.expansion.bundle_jobs import template_names
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.labels import KEEP_ANNOTATION, after_label, uses_label
from rmctl.resources.names import Ref
from rmctl.resources.registry import BUILT_IN
from rmctl.resources.validation import Invalid
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import declarations


@dataclass(frozen=True)
class Omitted:
    """`waits` says why some of the `doomed` cannot be deleted yet."""

    doomed: dict[Ref, AnyResource]
    released: list[AnyResource]
    waits: dict[Ref, MustWait]

    def list_waiting(self) -> list[AnyResource]:
        return [self.doomed[ref] for ref in self.waits]


def find(
    tx: Tx, owner: AnyResource, kinds: Mapping[str, bool], owned: Collection[Ref], keep: Collection[Ref]
) -> Omitted:
    """`kinds` maps each kind to its `with_data`. Those in `keep` are released, as if they had the annotation."""
    omitted = Omitted({}, [], {})
    for child in resources.children(tx, owner.uid) if kinds else ():
        is_omitted = child.ref.kind in kinds and child.ref not in owned and not child.deleting
        if not is_omitted or declarations.find(tx, child.uid) is None:
            continue
        if child.ref in keep or resources.outlives_owner(tx, child):
            omitted.released.append(child)
            continue
        omitted.doomed[child.ref] = child
        try:
            safeguards.check_deletion(tx, child, with_data=kinds[child.ref.kind])
        except MustWait as wait:
            omitted.waits[child.ref] = wait
    return omitted


def prune(
    tx: Tx, authority: Authority, omitted: Omitted, owned: Collection[Ref], keep: Collection[Ref]
) -> dict[Ref, list[Ref]]:
    """Release or delete the children that need not wait. Those that are in use are kept, and returned with their users.

    Raises Problem.
    """
    owner = authority.owner
    for child in omitted.released:
        live = resources.get(tx, child.ref)
        if child.ref in keep:
            live = resources.replace(tx, live, annotations={**live.annotations, KEEP_ANNOTATION: "true"})
        resources.release(tx, live, owner)
        authority.journal.notes.append(f"would release {child.display_ref}, which stays as it is")
    free = {ref: child for ref, child in omitted.doomed.items() if ref not in omitted.waits}
    kept = pruning.find_kept(tx, free, owner.project, owned)
    for ref, child in free.items():
        if ref not in kept and (declared := declarations.find(tx, child.uid)):
            declarations.put(tx, child.uid, declared._replace(is_pruned=True))
        authority.journal.pruned.append(pruning.delete_unless_kept(tx, child, kept, authority.caller))
    return kept


def list_renamed(omitted: Omitted, created: Iterable[Child]) -> Iterator[MustWait]:
    """Hold back each new child that may be a waiting one under a new name, because it would start without the data."""
    for child in created:
        old = next((each for each in omitted.list_waiting() if _may_be_renamed(each, child)), None)
        if old is not None:
            wait, name = omitted.waits[old.ref], old.display_ref
            likeness = "job names" if isinstance(old, Bundle) else "spec"
            problem = f"is not created, because it has the same {likeness} as {name}, and may be that one renamed"
            hint = f"restore the old name, or let it start afresh: {wait.hint}"
            yield MustWait(child.manifest.ref, f"{problem}; {wait.message}", hint=hint)


def hold_predecessors(omitted: Omitted, held: Iterable[Child], uncreated: Collection[Ref]) -> None:
    """Keep each omitted child whose jobs or routes go to a child that must wait, or nothing would serve them."""
    for child in held:
        for ref, old in omitted.doomed.items():
            is_renamed = child.manifest.ref in uncreated and _may_be_renamed(old, child)
            if ref not in omitted.waits and (is_renamed or _takes_claim(old, child)):
                problem = f"is not pruned while {child.manifest.ref}, which may replace it, is waiting"
                omitted.waits[ref] = MustWait(ref, problem, hint="")


def list_dependents(tx: Tx, written: Iterable[Ref], uncreated: Collection[Ref]) -> Iterator[MustWait]:
    """Hold back each bundle that refers to one that is not created yet."""
    labels = {label(ref.name): ref for ref in uncreated if ref.kind == "bundle" for label in (uses_label, after_label)}
    for ref in written if labels else ():
        if isinstance(bundle := resources.find(tx, ref), Bundle):
            with suppress(Invalid):  # an unchanged spec is not validated again
                jobs = expected_jobs(ref, bundle.spec, References(tx))
                if used := [labels[key] for job in jobs for key in job.labels if key in labels]:
                    yield MustWait(ref, f"is waiting for {used[0]}, which it refers to", hint="")


def list_template_users(tx: Tx, written: Iterable[Ref], held: Collection[Ref]) -> Iterator[MustWait]:
    """Hold back each bundle whose template must wait, or it would run with another owner's, or an outdated one."""
    templates = {ref.name: ref for ref in held if ref.kind == "template"}
    for ref in written if templates else ():
        bundle = resources.find(tx, ref)
        names = template_names(bundle.spec) if isinstance(bundle, Bundle) else ()
        if used := [templates[name] for name in names if name in templates]:
            yield MustWait(ref, f"is waiting for {used[0]}, which it uses", hint="")


def _may_be_renamed(old: AnyResource, new: Child) -> bool:
    if old.ref.kind != new.manifest.ref.kind:
        return False
    if isinstance(old, Bundle):
        return {entry.job_name for entry in old.spec.jobs} <= entries_of(new.fields).keys()
    return old.ref.kind not in BUILT_IN and old.document == new.fields["spec"]


def _takes_claim(old: AnyResource, new: Child) -> bool:
    if isinstance(old, Bundle) and new.manifest.ref.kind == "bundle":
        with suppress(ValidationError):
            claims = {claim for _, claim in BundleSpec.model_validate(new.fields["spec"]).claims()}
            return any(claim in claims for _, claim in old.spec.claims())
    return False
