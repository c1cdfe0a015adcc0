"""Executes one request of the server on a loaded definition: a pass, the validation of specs, or its schemas."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rmctl.controllers.definitions.ipc.errors import bounded, describe_with_location
from rmctl.controllers.definitions.runner import stored
from rmctl.controllers.definitions.sdk.context import Cancellation, Cancelled, Clock, Context
from rmctl.controllers.definitions.sdk.effects import Ask, CancelTask, EndPass
from rmctl.controllers.definitions.sdk.models import Definition, Metadata, Resource, own_status
from rmctl.controllers.definitions.sdk.results import KEEP, Result, condition_false
from rmctl.resources.canonical_json import Document, canonical, size
from rmctl.resources.conditions import Condition
from rmctl.resources.cron import next_time
from rmctl.resources.validation import FieldError, Invalid, parse

MAX_STATUS = 1024 * 1024
MAX_FILES = 100


def resolve(definition: Definition, specs: list[Any]) -> Document:
    """Validate specs: for each its initial status, or its errors."""
    return {"proposals": [_proposal(definition, spec) for spec in specs], "deadline": definition.deadline}


def schema(definition: Definition) -> Document:
    """The JSON Schemas of its models."""
    models = {"spec": definition.spec, "status": definition.status}
    try:
        found = {part: model.model_json_schema(by_alias=True) for part, model in models.items() if model is not None}
    except Exception as error:
        return {"failed": describe_with_location(error)}
    return {"schemas": found, "description": (definition.spec.__doc__ or "").strip()}


def _proposal(definition: Definition, document: Any) -> Document:
    try:
        spec = parse(definition.spec, document)
    except Invalid as refused:
        return {"errors": [asdict(error) for error in refused.errors]}
    except Exception as error:
        return {"errors": [asdict(FieldError("spec", f"its model raised {describe_with_location(error)}"))]}
    try:
        status = definition.first_status(spec)
        canonical(status)
    except Exception as error:
        return {"errors": [asdict(FieldError("spec", f"initial_status failed: {describe_with_location(error)}"))]}
    return {"status": status}


def reconcile(
    definition: Definition,
    message: Document,
    ask: Ask,
    clock: Clock,
    cancellation: Cancellation,
    *,
    set_cancel: Callable[[CancelTask], None] = lambda _: None,
) -> Document:
    """One pass. `set_cancel` gets a function that cancels an async pass, to be called from any thread."""
    try:
        resource = _resource(definition, message["resource"])
        sources = _sources(definition, resource, clock)
        known = {"unsettled": message["open"], "active_runs": message["runs"]}
        ctx = Context(ask, clock, cancellation, is_async=definition.is_async, **known)
        if definition.is_async:
            given = asyncio.run(ctx.pending.run(definition.reconcile(ctx, resource), set_cancel))
        else:
            given = definition.reconcile(ctx, resource)
        return {**_result(definition, given, ctx.events), **sources}
    except EndPass as end:
        unready = [condition_false("Ready", end.unready, bounded(str(end)))] if end.unready else []
        return {
            "after": end.after,
            "reason": str(end),
            "events": ctx.events,
            "conditions": _to_json(unready),
            **sources,
        }
    except (asyncio.CancelledError, Cancelled):
        return {"failed": "the pass was cancelled", "cancelled": True}
    except MemoryError:
        return {"failed": "out of memory", "spent": True}
    except Exception as error:
        return {"failed": describe_with_location(error), "trace": bounded(traceback.format_exc())}
    except SystemExit as error:
        return {"failed": f"the definition called sys.exit({error.code})", "spent": True}


def _sources(definition: Definition, resource: Any, clock: Clock) -> Document:
    """The sources that wake a settled resource. Files are read before the pass, so that no change is missed."""
    found: Document = {}
    if definition.every is not None:
        found["every"] = definition.every
    if definition.cron is not None:
        found["at"] = next_time(definition.cron, definition.time_zone, clock.now())
    if definition.watch is not None:
        paths = [Path(path).absolute() for path in _paths(definition.watch(resource))]
        found["files"] = {str(path): stamp(path) for path in paths}
    return found


def _paths(given: Any) -> list[Any]:
    if isinstance(given, str | bytes | Path):
        raise TypeError(f"watch returned {type(given).__name__}: expected a list of paths")
    paths = list(given)
    if len(paths) > MAX_FILES:
        raise ValueError(f"watch returned {len(paths)} paths: at most {MAX_FILES}")
    return paths


def stamp(path: Path) -> list[int] | None:
    """Changes whenever the file does; None if there is no file."""
    try:
        status = path.stat()
    except OSError:
        return None
    return [status.st_mtime_ns, status.st_size, status.st_ino]


def _resource(definition: Definition, document: Document) -> Resource[Any, Any]:
    metadata = {**document["metadata"], "kind": definition.name}  # the stored name may have a prefix
    metadata["finalizers"] = tuple(metadata.get("finalizers", ()))
    deleting = metadata["deletion_timestamp"] is not None
    spec = stored.spec_of(definition, document["spec"], deleting=deleting)
    return Resource(
        Metadata(**metadata),
        spec,
        stored.status_of(definition, document["status"], spec, deleting=deleting),
        tuple(map(Condition.model_validate, document["conditions"])),
    )


def _result(definition: Definition, given: Any, events: list[Document]) -> Document:
    if not isinstance(given, Result):
        name = "nothing" if given is None else type(given).__name__
        raise TypeError(f"reconcile returned {name}: expected ctx.settled(), ctx.requeue() or ctx.requeue_after()")
    answer: Document = {
        "after": given.after,
        "conditions": _to_json(given.conditions),
        "events": events,
    }
    if given.status is not KEEP:
        answer["status"] = own_status(definition, given.status)
    if given.finalizers is not None:
        answer["finalizers"] = list(given.finalizers)
    try:
        status_bytes = size(answer.get("status"))
    except ValueError as error:
        raise ValueError(f"status: {error}") from None
    if status_bytes > MAX_STATUS:
        raise ValueError(f"status is over its limit of {MAX_STATUS} bytes")
    canonical(answer).encode()
    return answer


def _to_json(conditions: Iterable[Condition]) -> list[Document]:
    return [one.model_dump(mode="json", by_alias=True) for one in conditions]
