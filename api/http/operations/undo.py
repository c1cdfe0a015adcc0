"""`POST /apis/rmctl/v1/undo` sets resources back to earlier specs; `GET …/PLURAL/NAME/history` lists these specs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import audit, messages, projects
from rmctl.api.http.envelope import DEFAULT_PROJECT, printable
from rmctl.api.http.notices import pause_warnings
from rmctl.api.http.operations.undo_verdict import Wait, verdict_of
from rmctl.api.http.problems import Problem, bad_request, being_deleted, conflict, not_found
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import batch, field_ownership, limits, writes
from rmctl.api.http.resources.admission import copy_fleet, foresee
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup, ref_of, write_options
from rmctl.api.http.resources.planning import plan_document
from rmctl.api.http.resources.references import References, warn_of_empty_volumes
from rmctl.api.http.roles import action_paths
from rmctl.api.http.services import Caller
from rmctl.api.http.undo_guarding import NOT_UNDONE, undone_fields
from rmctl.controllers.expansion import template_names
from rmctl.resources.canonical_json import Document
from rmctl.resources.documents.differences import differences
from rmctl.resources.instants import rfc3339
from rmctl.resources.labels import SYSTEM
from rmctl.resources.merge import same
from rmctl.resources.names import Ref, job_key
from rmctl.resources.records.event import Event
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.registry import kind_named
from rmctl.store import events, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import generations, managed_fields, undo_guards
from rmctl.store.specs.generations import Deleted, Generation

KEYS = ("resources", "dryRun")
ITEM_KEYS = ("kind", "name", "project", "to", "from")
MAX_RESOURCES = 5000


@dataclass(frozen=True)
class Wish:
    """A resource to set back, by default to the newest other spec that became ready.

    `present` is the generation that the caller means to undo, if it is sure of one.
    """

    ref: Ref
    to: int | None = None
    present: int | None = None


@dataclass(frozen=True)
class Step:
    """A resource and the generation that it goes back to. `live` is None if it was deleted."""

    ref: Ref
    live: AnyResource | None
    deleted: Deleted | None
    target: Generation


class UndoRoutes(RouteGroup):
    """The routes of `rmctl undo` and `rmctl history`."""

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/undo", self.undo, methods=["POST"]),
            Route(f"{ROOT}/undo/guards/{{id}}", self.guard, methods=["GET"]),
            *(Route(path, self.history, methods=["GET"]) for path in action_paths("history")),
        ]

    async def undo(self, request: Request) -> Response:
        """Set all resources back, or none. A dry run returns the same as a plan."""
        wishes, dry_run = read_wishes(await messages.document(request))
        options = write_options(request)
        dry_run = dry_run or options.dry_run
        caller = messages.caller(request)
        projects.check_refs(caller, (wish.ref for wish in wishes))

        def undo(tx: Tx) -> tuple[Document, tuple[str, ...]]:
            fleet = copy_fleet(tx, self._services) if dry_run else None
            done = undo_all(tx, wishes, options, caller, self._services.criteria, planned=dry_run)
            results = [written for _, written in done]
            if fleet is not None:
                answer = plan_document(results, foresee(tx, self._services, fleet, results, caller))
            else:
                answer = {"kind": "BatchResult", "items": [batch.result_document(written) for written in results]}
            for (step, written), item in zip(done, answer["items"], strict=True):
                item.update(_generations(step, written))
            texts = [batch.about(written.resource.ref, text) for written in results for text in written.warnings]
            return {"apiVersion": "rmctl/v1", **answer}, (*pause_warnings(tx), *texts)

        rehearse = (
            len(wishes) > 1 or wishes[0].ref.kind in limits.ALWAYS_REHEARSED
        )  # the request does not show its size
        answer, warnings = await self._threads.write(undo, dry_run=dry_run, rehearse=rehearse)
        return messages.json_response(answer, warnings=warnings)

    async def guard(self, request: Request) -> Response:
        guard_id, caller = printable(request.path_params["id"]), messages.caller(request)
        return messages.json_response(await self._threads.read(lambda tx: guard_document(tx, guard_id, caller)))

    async def history(self, request: Request) -> Response:
        ref = ref_of(request)
        return messages.json_response(await self._threads.read(lambda tx: history_document(tx, ref)))


def result_of(step: Step, written: writes.Written) -> Document:
    return batch.result_document(written) | _generations(step, written)


def _generations(step: Step, written: writes.Written) -> Document:
    return {"repeats": step.target.number, "generation": written.resource.generation}


def guard_document(tx: Tx, guard_id: str, caller: Caller) -> Document:
    """The outcome of a guard, or what it is waiting for. Raises a 404 problem."""
    guard = undo_guards.find(tx, guard_id)
    if guard is None or not all(caller.sees(member.ref.project) for member in guard.members):
        raise Problem(404, "NotFound", f'undo guard "{guard_id}" not found; an outcome is retained for one day')
    document: Document = {"kind": "UndoGuard", "apiVersion": "rmctl/v1", "id": guard.id}
    if guard.outcome is not None:
        return document | guard.outcome.model_dump(mode="json", exclude_defaults=True)
    verdict = verdict_of(tx, guard)
    if not isinstance(verdict, Wait):
        return document | {"state": "settling"}
    state = "paused" if verdict.suspended == "Canary" else "watching"
    return document | {"state": state, "suspended": verdict.suspended is not None, "message": verdict.message}


def read_wishes(body: Any) -> tuple[list[Wish], bool]:
    """(resources, whether it is a dry run). Raises a 400 problem."""
    _check_keys(body, KEYS, "")
    items = body.get("resources")
    if not isinstance(items, list) or not 0 < len(items) <= MAX_RESOURCES:
        raise bad_request(f"resources: expected a list of 1 to {MAX_RESOURCES} objects")
    dry_run = body.get("dryRun") or False
    if not isinstance(dry_run, bool):
        raise bad_request("dryRun: expected true or false")
    wishes = [_read_wish(item, f"resources[{index}]") for index, item in enumerate(items)]
    if len({wish.ref for wish in wishes}) < len(wishes):
        raise bad_request("resources: each may be named once")
    return wishes, dry_run


def _read_wish(item: Any, path: str) -> Wish:
    _check_keys(item, ITEM_KEYS, f"{path}: ")
    for key in ("kind", "name"):
        if not isinstance(item.get(key), str) or not item[key]:
            raise bad_request(f"{path}.{key}: expected text")
    kind = kind_named(item["kind"])
    if kind is None:
        raise bad_request(f'{path}.kind: there is no kind "{printable(item["kind"])}"')
    project = item.get("project") or DEFAULT_PROJECT
    if not isinstance(project, str):
        raise bad_request(f"{path}.project: expected text")
    for key in ("to", "from"):
        number = item.get(key)
        if number is not None and (not isinstance(number, int) or isinstance(number, bool) or number < 1):
            raise bad_request(f"{path}.{key}: expected a generation, which is a whole number from 1")
    ref = Ref(kind.name, printable(item["name"]), project if kind.namespaced else "")
    return Wish(ref, item.get("to"), item.get("from"))


def _check_keys(body: Any, known: Sequence[str], path: str) -> None:
    if not isinstance(body, dict):
        raise bad_request(f"{path}expected an object with {', '.join(known)}")
    unknown = next((key for key in body if key not in known), None)
    if unknown is not None:
        raise bad_request(f"{path}unknown field {printable(unknown)}; expected {', '.join(known)}")


def undo_all(
    tx: Tx,
    wishes: Sequence[Wish],
    options: WriteOptions,
    caller: Caller,
    criteria: Sequence[str] = (),
    *,
    planned: bool = False,
) -> list[tuple[Step, writes.Written]]:
    """Raises one problem with the errors of all resources, and Unresolved for custom kinds."""
    steps = batch.write_all((wish.ref, partial(choose, tx, wish)) for wish in wishes)
    specs = {step.ref: step.target.document for step in steps}
    limits.check(specs, planned=planned)
    lookups = References(tx, specs, criteria=criteria)
    written = batch.write_all((step.ref, partial(_set_back, tx, step, options, caller, lookups)) for step in steps)
    return list(zip(steps, written, strict=True))


def choose(tx: Tx, wish: Wish) -> Step:
    """Find the generation to go back to. Raises a problem if there is none."""
    ref = wish.ref
    _check_kind(ref)
    live = resources.find(tx, ref)
    deleted = generations.find_deleted(tx, ref) if live is None else None
    found = live if live is not None else deleted
    if found is None:
        raise Problem(404, "NotFound", f"{not_found(ref).message}, and not deleted within the last day", ref=ref)
    present = found.generation
    if wish.present is not None and (live is None or wish.present != present):
        now = f"is at generation {present} by now" if live is not None else "has been deleted"
        raise conflict(ref, f"{now}: not set back", hint=f"rmctl history {ref}")
    known = generations.of(tx, found.uid)
    if wish.to is not None:
        return Step(ref, live, deleted, _numbered(ref, known, wish.to, present if live is not None else None))
    if live is None:
        return Step(ref, live, deleted, known[0])
    if live.deletion_timestamp is not None:
        if ref.kind != "bundle":
            raise being_deleted(ref, live.deletion_timestamp)
        return Step(ref, live, None, _present(tx, live, known))
    return Step(ref, live, None, _newest_ready(live, known))


def _check_kind(ref: Ref) -> None:
    """Raises a problem for kinds that have no history."""
    if ref.kind == "job":
        key = job_key(ref.name)
        raise conflict(ref, "belongs to its bundle", hint=f"rmctl undo bundle/{key.bundle}" if key else "")
    if ref.kind in generations.OPERATIONS:
        raise conflict(ref, f"a {ref.kind} has no history, and cannot be undone", hint=f"rmctl why {ref}")


def _numbered(ref: Ref, known: Sequence[Generation], number: int, present: int | None) -> Generation:
    if number == present:
        raise conflict(ref, f"is at generation {number} already")
    found = next((generation for generation in known if generation.number == number), None)
    if found is None:
        others = ", ".join(str(generation.number) for generation in known if generation.number != present)
        raise conflict(ref, f"generation {number} is not kept: {others or 'none'} can be restored")
    return found


def _present(tx: Tx, live: AnyResource, known: Sequence[Generation]) -> Generation:
    """The present generation, which the history lacks if an older version of rmctl stored it."""
    if known and known[0].number == live.generation:
        return known[0]
    owners = managed_fields.everything(tx, live.uid)
    return Generation(live.generation, live.document, owners, "", None, None, None, "", None, None)


def _newest_ready(live: AnyResource, known: Sequence[Generation]) -> Generation:
    """The newest generation that became ready, was not undone, and has another spec."""
    earlier = [generation for generation in known if generation.number < live.generation]
    if not earlier:
        raise conflict(live.ref, "has no earlier generation")
    now = undone_fields(live.document)
    for generation in earlier:
        ready = generation.ready_at is not None and generation.undone_at is None
        if ready and not same(undone_fields(generation.document), now):
            return generation
    hint = f"rmctl history {live.ref}, then rmctl undo {live.ref} --to GENERATION"
    raise conflict(live.ref, "no other generation became ready and was not undone", hint=hint)


def _set_back(tx: Tx, step: Step, options: WriteOptions, caller: Caller, lookups: References) -> writes.Written:
    """Write the earlier spec, and give its fields back to their managers."""
    target, live = step.target, step.live
    if live is None:
        assert step.deleted is not None
        written = _restore(tx, step, step.deleted, options, lookups)
    elif live.deletion_timestamp is not None and target.number == live.generation:
        resources.cancel_deletion(tx, live, live.document)
        kept = resources.get(tx, step.ref)
        audit.record(tx, step.ref, live.uid, "cancelled the deletion", by=caller.name)
        return writes.Written(kept, "configured", warn_of_empty_volumes(tx, kept, lookups), spec_moved=False)
    else:
        written = _replace(tx, live, target, options, lookups)
    resource = written.resource
    if written.outcome != "unchanged":
        generations.mark_undone(tx, resource.uid, target.number, caller.name)
        audit.record_write(tx, caller, resource, written.outcome, repeats=target.number)
        message = f"generation {resource.generation} is generation {target.number} again ({printable(caller.name)})"
        events.add(tx, resource.ref, resource.uid, Event("Undone", message))
    return written


def _restore(tx: Tx, step: Step, deleted: Deleted, options: WriteOptions, lookups: References) -> writes.Written:
    labels = {key: value for key, value in deleted.labels.items() if not key.startswith(SYSTEM)}
    desired = {"spec": step.target.document, "labels": labels, "annotations": dict(deleted.annotations)}
    written = writes.restore(tx, step.ref, desired, options, lookups, generation=deleted.generation + 1)
    generations.adopt(tx, step.ref, deleted.uid, written.resource.uid)
    for manager, document in step.target.owners.items():
        managed_fields.put(tx, written.resource.uid, manager, document)
    return written.with_warnings(warn_of_empty_volumes(tx, written.resource, lookups))


def _replace(
    tx: Tx, live: AnyResource, target: Generation, options: WriteOptions, lookups: References
) -> writes.Written:
    once = {key: live.document[key] for key in NOT_UNDONE if key in live.document}
    annotations = dict(live.annotations)
    applied = [one.get("annotations", {}).get(field_ownership.LAST_APPLIED) for one in target.owners.values()]
    if field_ownership.LAST_APPLIED in annotations and any(applied):
        annotations[field_ownership.LAST_APPLIED] = next(filter(None, applied))
    desired = {
        "spec": {**undone_fields(target.document), **once},
        "labels": dict(live.labels),
        "annotations": annotations,
    }
    written = writes.set_back(tx, live, desired, options, lookups)
    now = managed_fields.everything(tx, live.uid)
    for manager in now.keys() | target.owners.keys():
        owned = _owned_again(now.get(manager, {}), target.owners.get(manager, {}), annotations)
        if owned != now.get(manager):
            managed_fields.put(tx, live.uid, manager, owned)
    notes = tuple(_changed_templates(tx, live, target))
    return written.with_warnings(notes)


def _owned_again(now: Document, then: Document, annotations: Document) -> Document:
    """The fields of a manager: those of the spec as they were then, labels and annotations as they are now."""
    once = {key: value for key, value in now.get("spec", {}).items() if key in NOT_UNDONE}
    spec = {**undone_fields(then.get("spec", {})), **once}
    kept = {part: value for part, value in now.items() if part != "spec"}
    if field_ownership.LAST_APPLIED in kept.get("annotations", {}):
        text = annotations[field_ownership.LAST_APPLIED]
        kept["annotations"] = {**kept["annotations"], field_ownership.LAST_APPLIED: text}
    return {**kept, "spec": spec} if spec or "spec" in now else kept


def _changed_templates(tx: Tx, live: AnyResource, target: Generation) -> Iterator[str]:
    """A warning for each template of a bundle that is not as it was when the earlier spec was written."""
    if live.ref.kind != "bundle" or target.at is None:
        return
    spec = type(live.spec).model_validate(target.document)
    for name in sorted(template_names(spec)):
        template = resources.find(tx, Ref("template", name, live.project))
        newest = generations.of(tx, template.uid)[:1] if template is not None else ()
        if newest and newest[0].number > 1 and (newest[0].at or 0) > target.at:
            yield f"template/{name} has changed since generation {target.number}: rmctl undo template/{name}"


def history_document(tx: Tx, ref: Ref) -> Document:
    """The generations of a resource, newest first. Raises NotFound."""
    _check_kind(ref)
    live = resources.find(tx, ref)
    deleted = generations.find_deleted(tx, ref) if live is None else None
    if live is None and deleted is None:
        raise not_found(ref)
    known = list(generations.of(tx, (live or deleted).uid))  # type: ignore[union-attr]
    if live is not None and (not known or known[0].number != live.generation):
        known.insert(0, _present(tx, live, known))
    items = [
        _generation_document(generation, older, live)
        for generation, older in zip(known, [*known[1:], None], strict=True)
    ]
    document: Document = {"kind": "History", "apiVersion": "rmctl/v1", "for": str(ref), "items": items}
    if deleted is not None:
        document |= {
            "deletedAt": rfc3339(deleted.at),
            "restorableUntil": rfc3339(deleted.at + generations.KEPT_DELETED_SECONDS),
        }
    return document


def _generation_document(generation: Generation, older: Generation | None, live: AnyResource | None) -> Document:
    present = live is not None and generation.number == live.generation
    document: Document = {"generation": generation.number, "present": present, "by": generation.written_by}
    if generation.at is not None:
        document["time"] = rfc3339(generation.at)
    if generation.repeats is not None:
        document["repeats"] = generation.repeats
    if older is not None:
        document["changes"] = [one._asdict() for one in differences(older.document, generation.document)]
    ready_at, problem = generation.ready_at, generation.problem
    if present and live is not None:
        ready_at, problem = ready_at or generations.ready_since(live), generations.problem(live)
    if ready_at is not None:
        document["readyTime"] = rfc3339(ready_at)
    if problem:
        document["problem"] = problem
    if generation.images:
        document["images"] = _images_document(generation.images)
    if generation.undone_at is not None:
        document |= {"undoneBy": generation.undone_by, "undoneTime": rfc3339(generation.undone_at)}
    return {**document, "spec": generation.document}


def _images_document(pins: Sequence[ImagePin]) -> list[Document]:
    """The digest that each entry had last."""
    latest: dict[str, ImagePin] = {}
    for pin in pins:
        latest.setdefault(pin.entry, pin)
    return [pin.model_dump(mode="json", include={"entry", "image", "digest"}) for pin in latest.values()]
