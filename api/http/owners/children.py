"""Compares each child with its owner's manifest, and writes it unless a person's change takes precedence."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

from rmctl.api.http.envelope import Submission
from rmctl.api.http.operations.batch import prefix_warning
from rmctl.api.http.owners import rivals, safeguards
from rmctl.api.http.owners.authority import Authority
from rmctl.api.http.owners.safeguards import MustWait
from rmctl.api.http.problems import conflict
from rmctl.resources import merge
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.commands import quoted
from rmctl.resources.labels import KEEP_ANNOTATION, RELEASED_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.resources.registry import stored_kind
from rmctl.store import events, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import declarations, generations, managed_fields
from rmctl.store.specs.declarations import Declaration

MAX_LEVELS = 4


@dataclass(frozen=True)
class Child:
    """A call of `ctx.own`."""

    manifest: Submission
    force: bool
    essential: bool

    @cached_property
    def fields(self) -> Document:
        return dict(merge.without_nulls(self.manifest.owned_fields))

    @cached_property
    def digest(self) -> str:
        return fingerprint(self.fields)


@dataclass(frozen=True)
class Missing:
    pass


@dataclass(frozen=True)
class Foreign:
    """The name is taken by a resource that this owner has not declared."""

    live: AnyResource


@dataclass(frozen=True)
class Current:
    """The child matches the manifest, or is being deleted and cannot be recreated yet."""

    live: AnyResource


@dataclass(frozen=True)
class Outdated:
    live: AnyResource
    declared: Declaration


@dataclass(frozen=True)
class Edited:
    """`contested` lists the changed fields if other controllers, which would only fight back, changed them all."""

    live: AnyResource
    by: str
    contested: tuple[str, ...] = ()


@dataclass(frozen=True)
class Undone:
    """`reason` is why the undone generation was not ready, if that is known."""

    live: AnyResource
    declared: Declaration
    reason: str
    is_in_progress: bool


State = Missing | Foreign | Current | Outdated | Edited | Undone


def observe(tx: Tx, authority: Authority, child: Child) -> State:
    live = resources.find(tx, child.manifest.ref)
    if live is None:
        return Missing()
    if live.deleting:
        return Current(live)
    declared = declarations.find(tx, live.uid) if live.owner == authority.owner.uid else None
    if declared is None:
        return Foreign(live)
    return _compare(tx, child, live, declared, authority.caller.name)


def list_declared(tx: Tx, owner: AnyResource) -> dict[Ref, tuple[AnyResource, Declaration]]:
    """Read an owner's children for `compare_unedited`, in two queries."""
    declared = declarations.list_of_children(tx, owner.uid)
    live = resources.children(tx, owner.uid) if declared else ()
    return {each.ref: (each, declared[each.uid]) for each in live if each.uid in declared and not each.deleting}


def compare_unedited(child: Child, live: AnyResource, declared: Declaration) -> Current | Outdated | None:
    """Return None if someone else has changed the child, so that its history must be read."""
    if declared.digest != child.digest:
        return Outdated(live, declared)
    return Current(live) if live.generation == declared.generation and _has_metadata(live, child) else None


def _compare(tx: Tx, child: Child, live: AnyResource, declared: Declaration, writer: str) -> State:
    if (state := compare_unedited(child, live, declared)) is not None:
        return state
    override = _find_override(tx, writer, child, live, declared)
    match override:
        case None:
            return Current(live)
        case Edited(contested=()) if child.force:
            return Outdated(live, declared)
        case _:
            return override


def _find_override(
    tx: Tx, writer: str, child: Child, live: AnyResource, declared: Declaration
) -> Edited | Undone | None:
    if live.generation != declared.generation:
        applied = managed_fields.parse_last_applied(managed_fields.texts(tx, live.uid), writer)
        is_restored = not merge.same(applied.get("spec", {}), child.fields["spec"])  # only an undo changes it
        if is_restored or any(rivals.list_edits(live.document, child.fields["spec"])):
            history = generations.of(tx, live.uid)
            written = next((each for each in history if each.number == declared.generation), None)
            if is_restored or (written is not None and written.undone_at is not None):
                is_in_progress = declared.generation in generations.list_being_undone(history, live)
                return Undone(live, declared, written.reason if written else "", is_in_progress)
            return _attribute(tx, live, rivals.find_editors(history, live, child.fields["spec"]))
    return None if _has_metadata(live, child) else Edited(live, "")


def _has_metadata(live: AnyResource, child: Child) -> bool:
    manifest = child.manifest
    return manifest.labels.items() <= live.labels.items() and manifest.annotations.items() <= live.annotations.items()


def _attribute(tx: Tx, live: AnyResource, editors: Mapping[str, str]) -> Edited:
    names = []
    for writer in editors.values():
        controller = rivals.find_controller(tx, live.project, writer)
        if controller is None or controller.uid == live.owner:
            return Edited(live, writer)
        names.append(controller.display_ref)
    return Edited(live, " and ".join(dict.fromkeys(names)), tuple(editors))


@dataclass(frozen=True)
class Written:
    """The transaction must not be committed unless `waits` is empty, because those children were written too."""

    states: dict[Ref, State]
    refs: list[Ref]
    created: list[Child]
    waits: list[MustWait]


def write(
    tx: Tx, authority: Authority, children: Iterable[Child], with_data: Collection[str], leaving: Collection[Ref]
) -> Written:
    """Apply the manifests that are due as one batch, and return each child's new state. Raises Problem.

    `with_data` lists the kinds whose children may lose volumes. A child stays Outdated if it is not essential, and
    has changed too often. A child that must wait is written all the same, to find out whether it is valid.
    """
    owner = authority.owner
    written = Written({}, [], [], [])
    due: list[tuple[Child, AnyResource | None, list[float]]] = []
    for declared_child in children:
        child, state = declared_child, observe(tx, authority, declared_child)
        try:
            if isinstance(state, Foreign):
                child, state = _adopt(tx, authority, child, state.live)
            match state:
                case Missing():
                    _check_levels(tx, owner, child, None)
                    due.append((child, None, []))
                    written.created.append(child)
                case Foreign(live):
                    due.append((child, live, []))
                case Outdated(live, declared):
                    earlier = declared.written_at if declared.owner_generation == owner.generation else []
                    if child.essential or not safeguards.is_at_rate_limit(tx, earlier):
                        due.append((child, live, safeguards.check_rate(tx, live.ref, earlier)))
        except MustWait as wait:
            written.waits.append(wait)
            due.append((child, None, []))
        written.states[child.manifest.ref] = state
    results = authority.apply(tx, [child.manifest for child, _, _ in due], leaving) if due else []
    for (child, before, recent), result in zip(due, results, strict=True):
        stored = result.resource
        try:
            if before is not None:
                safeguards.check_update(tx, before, result, with_data=stored.ref.kind in with_data)
        except MustWait as wait:
            written.waits.append(wait)
        declarations.put(
            tx, stored.uid, Declaration(child.digest, stored.generation, owner.generation, [*recent, tx.now])
        )
        written.states[stored.ref] = Current(stored)
        written.refs.append(stored.ref)
        for warning in result.warnings:
            events.add(tx, owner.ref, owner.uid, Event("ChildWarning", prefix_warning(stored.ref, warning), "Warning"))
    return written


def _adopt(tx: Tx, authority: Authority, child: Child, live: AnyResource) -> tuple[Child, State]:
    """Become the owner. The state remains Foreign if there is no earlier declaration to continue from."""
    owner = authority.owner
    if others := resources.ancestors(tx, live):
        other = others[0].display_ref
        keep = quoted("annotate", live.ref, f"{KEEP_ANNOTATION}=true")
        first = "" if KEEP_ANNOTATION in live.annotations else f"run {keep} and "
        raise MustWait(live.ref, f"belongs to {other}", hint=f"choose another name, or {first}remove it from {other}")
    declared = declarations.find(tx, live.uid)
    rows = managed_fields.texts(tx, live.uid)
    is_offered = declared is not None and _is_offered(live, declared, rows, authority.caller.name)
    if not is_offered and not child.force:
        former = f", and was kept by {declared.former_owner}" if declared and declared.former_owner else ""
        raise conflict(live.ref, f"already exists{former}", hint="choose another name, or adopt it with force=True")
    _check_levels(tx, owner, child, live)
    live = resources.set_owner(tx, live, owner)
    authority.journal.notes.append(f"would adopt {live.display_ref}")
    events.add(tx, live.ref, live.uid, Event("Adopted", f"was adopted by {owner.ref}"))
    if declared is not None and is_offered:
        return _take_over(tx, authority, child, live, declared, rows)
    # A field that its previous manager still owned would survive its removal from the manifest.
    paths = merge.leaves(child.fields["spec"], ("spec",))
    for manager, fields in managed_fields.parse_managers(rows).items():
        managed_fields.put(tx, live.uid, manager, merge.without_paths(fields, paths))
    return child, Foreign(live)


def _is_offered(live: AnyResource, declared: Declaration, rows: Mapping[str, str], writer: str) -> bool:
    """Data that was merely kept goes back only to an owner of the same kind and name."""
    if RELEASED_LABEL in live.labels:
        return True
    return stored_kind(live.ref.kind).outlives_owner and _find_former_owner(rows, declared) == writer


def _take_over(
    tx: Tx, authority: Authority, child: Child, live: AnyResource, declared: Declaration, rows: Mapping[str, str]
) -> tuple[Child, State]:
    """Continue the former owner's declaration, so that an edit or an undo holds, and an omitted field is removed."""
    writer = authority.caller.name
    former = _find_former_owner(rows, declared) or writer
    if (keep := child.manifest.annotations.get(KEEP_ANNOTATION)) is not None:  # the release has removed it
        live = resources.replace(tx, live, annotations={**live.annotations, KEEP_ANNOTATION: keep})
    continued = Declaration(declared.digest, declared.generation, authority.owner.generation, [])
    state = _compare(tx, child, live, continued, former)
    applied = rows.get(managed_fields.LAST_APPLIED_PREFIX + former, "{}")
    inherited = {former: "{}", writer: applied, managed_fields.LAST_APPLIED_PREFIX + writer: applied}
    managed_fields.put_texts(tx, live.uid, inherited)
    declarations.put(tx, live.uid, continued)
    return replace(child, manifest=replace(child.manifest, inherited_rows=inherited)), state


def _find_former_owner(rows: Mapping[str, str], declared: Declaration) -> str | None:
    if declared.former_owner:
        return declared.former_owner
    # It was released by version 0.6.0, or in this draft.
    for manager in managed_fields.parse_managers(rows):
        if fingerprint(managed_fields.parse_last_applied(rows, manager)) == declared.digest:
            return manager
    return None


def _check_levels(tx: Tx, owner: AnyResource, child: Child, live: AnyResource | None) -> None:
    ref = child.manifest.ref
    above = [owner, *resources.ancestors(tx, owner)]
    if any(each.ref == ref for each in above):
        raise conflict(ref, "would own itself")
    below = () if live is None else resources.descendants(tx, live)
    if len(above) + max((len(resources.ancestors(tx, each)) for each in below), default=0) > MAX_LEVELS:
        raise conflict(ref, f"would put a child more than {MAX_LEVELS} levels below {above[-1].ref}")
