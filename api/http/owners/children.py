"""Compares each child with its owner's manifest, and writes it unless a person's change takes precedence."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from rmctl.api.http.envelope import Submission
from rmctl.api.http.operations.batch import prefix_warning
from rmctl.api.http.owners import safeguards
from rmctl.api.http.owners.authority import Authority
from rmctl.api.http.problems import conflict
from rmctl.resources import merge
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.records.event import Event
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
    live: AnyResource
    by: str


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
    if declared.digest != child.digest:
        return Outdated(live, declared)
    override = _find_override(tx, authority, child, live, declared)
    match override:
        case None:
            return Current(live)
        case Edited() if child.force:
            return Outdated(live, declared)
        case Undone() if declared.undone_under not in (None, authority.owner.generation):
            return Outdated(live, declared)  # a new spec for the owner is a new attempt
        case _:
            return override


def _find_override(
    tx: Tx, authority: Authority, child: Child, live: AnyResource, declared: Declaration
) -> Edited | Undone | None:
    if live.generation != declared.generation:
        applied = managed_fields.parse_last_applied(managed_fields.texts(tx, live.uid), authority.caller.name)
        is_restored = not merge.same(applied.get("spec", {}), child.fields["spec"])  # only an undo changes it
        if is_restored or not _contains(live.document, child.fields["spec"]):
            history = generations.of(tx, live.uid)
            written = next((each for each in history if each.number == declared.generation), None)
            if is_restored or (written is not None and written.undone_at is not None):
                is_in_progress = declared.generation in generations.list_being_undone(history, live)
                return Undone(live, declared, written.reason if written else "", is_in_progress)
            return Edited(live, history[0].written_by if history else "")
    return None if child.manifest.labels.items() <= live.labels.items() else Edited(live, "")


def _contains(live: Any, wanted: Any) -> bool:
    """Return True if `live` only adds fields to `wanted`, as `rmctl scale` does to an entry without a count."""
    if isinstance(wanted, dict) and isinstance(live, dict):
        return all(_contains(live.get(key, {}), value) for key, value in wanted.items())
    if isinstance(wanted, list) and isinstance(live, list):
        return len(live) == len(wanted) and all(map(_contains, live, wanted))
    return bool(live == wanted)


def write(tx: Tx, authority: Authority, children: Iterable[Child], with_data: Collection[str]) -> list[State]:
    """Apply the manifests that are due as one batch, and return each child's new state. Raises Problem.

    `with_data` lists the kinds whose children may lose volumes. A child stays Outdated if it is not essential, and
    has changed too often.
    """
    owner = authority.owner
    observed = [(child, observe(tx, authority, child)) for child in children]
    states = {child.manifest.ref: state for child, state in observed}
    due: list[tuple[Child, AnyResource | None, list[float]]] = []
    for child, state in observed:
        match state:
            case Missing():
                _check_levels(tx, owner, child, None)
                due.append((child, None, []))
            case Foreign(live):
                _adopt(tx, owner, child, live)
                due.append((child, live, []))
            case Outdated(live, declared):
                earlier = declared.written_at if declared.owner_generation == owner.generation else []
                if child.essential or not safeguards.is_at_rate_limit(tx, earlier):
                    due.append((child, live, safeguards.check_rate(tx, live.ref, earlier)))
            case Undone(live, declared) if declared.undone_under is None:
                declarations.put(tx, live.uid, declared._replace(undone_under=owner.generation))
    results = authority.apply(tx, [child.manifest for child, _, _ in due]) if due else []
    for (child, before, recent), result in zip(due, results, strict=True):
        stored = result.resource
        if before is not None:
            safeguards.check_update(tx, before, result, with_data=stored.ref.kind in with_data)
        declarations.put(
            tx, stored.uid, Declaration(child.digest, stored.generation, owner.generation, [*recent, tx.now])
        )
        states[stored.ref] = Current(stored)
        for warning in result.warnings:
            events.add(tx, owner.ref, owner.uid, Event("ChildWarning", prefix_warning(stored.ref, warning), "Warning"))
    return list(states.values())


def _adopt(tx: Tx, owner: AnyResource, child: Child, live: AnyResource) -> None:
    if others := resources.ancestors(tx, live):
        raise conflict(live.ref, f"belongs to {others[0].ref.kind}/{others[0].key}", hint="choose another name")
    if not child.force:
        raise conflict(live.ref, "already exists", hint="choose another name, or adopt it with force=True")
    _check_levels(tx, owner, child, live)
    resources.set_owner(tx, live, owner)
    # A field that its previous manager still owned would survive its removal from the manifest.
    paths = merge.leaves(child.fields["spec"], ("spec",))
    for manager, fields in managed_fields.managers(tx, live.uid).items():
        managed_fields.put(tx, live.uid, manager, merge.without_paths(fields, paths))


def _check_levels(tx: Tx, owner: AnyResource, child: Child, live: AnyResource | None) -> None:
    ref = child.manifest.ref
    above = [owner, *resources.ancestors(tx, owner)]
    if any(each.ref == ref for each in above):
        raise conflict(ref, "would own itself")
    below = () if live is None else resources.descendants(tx, live)
    if len(above) + max((len(resources.ancestors(tx, each)) for each in below), default=0) > MAX_LEVELS:
        raise conflict(ref, f"would put a child more than {MAX_LEVELS} levels below {above[-1].ref}")
