"""`POST /effects/resolve`: lets a user record the outcome of an effect whose result is unknown."""

from __future__ import annotations

from typing import Any, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.envelope import printable
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.api.http.resources.records import effect_document
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.seals import without_seals
from rmctl.store import effects, queue, resources
from rmctl.store.db.transaction import Tx

MAX_REF = 1024
FIELDS = ("id", "adopt", "absent", "reason")


class Resolution(NamedTuple):
    """A user's verdict on an effect. `adopt` is the provider's ID for the result, or None if it was never applied."""

    uid: str
    key: str
    adopt: str | None
    reason: str


class EffectRoutes(RouteGroup):
    """The route behind `rmctl effects resolve`."""

    def routes(self) -> list[Route]:
        return [Route(f"{ROOT}/effects/resolve", self.resolve, methods=["POST"])]

    async def resolve(self, request: Request) -> Response:
        resolution = await messages.document(request, read_resolution)
        by = messages.caller(request).name
        return messages.json_response(await self._threads.write(lambda tx: _resolve(tx, resolution, by)))


def _resolve(tx: Tx, resolution: Resolution, by: str) -> Document:
    current = effects.find(tx, resolution.uid, resolution.key) or _find_as_shown(tx, resolution)
    effect_id = printable(f"{resolution.uid}:{resolution.key}")
    if current is None:
        raise Problem(404, "NotFound", f'effect "{effect_id}" not found')
    if current.final:
        raise Problem(409, "Conflict", f'effect "{effect_id}" is already {current.state}')
    stored = effects.resolve(tx, current.uid, current.key, adopted=resolution.adopt, reason=resolution.reason)
    if stored is None:
        raise Problem(
            409, "Conflict", f'effect "{effect_id}" is being applied by a worker', hint="try again in a moment"
        )
    outcome = "absent" if resolution.adopt is None else resolution.adopt
    audit.record(
        tx,
        stored.owner,
        stored.uid,
        f"resolved {stored.kind} {stored.key} as {outcome}",
        by=by,
        reason=resolution.reason,
        effect=stored.id,
        adopted=resolution.adopt,
        was=current.state,
    )
    owner = resources.find(tx, stored.owner)
    key = resources.keys_of(tx, [stored.owner]).get(stored.owner)
    if owner is not None and owner.uid == stored.uid:
        queue.enqueue(tx, owner.ref)
        resources.remove_if_free(tx, owner)
    return effect_document(stored, key)


def _find_as_shown(tx: Tx, resolution: Resolution) -> EffectRecord | None:
    """Return the oldest open effect whose key is shown like this, with `***` for a secret."""
    open_effects = effects.list_open(tx, resolution.uid)
    return next((effect for effect in open_effects if without_seals(effect.key) == resolution.key), None)


def read_resolution(body: Any) -> Resolution:
    """Parse the request body. Raises a 400 problem if it is invalid."""
    messages.check_fields(body, FIELDS)
    uid, colon, key = str(body.get("id") or "").partition(":")
    if not colon or not uid or not key:
        raise bad_request("id: expected UID:KEY, as shown by `rmctl get effects -o json`")
    adopt, absent = body.get("adopt"), body.get("absent", False)
    if not isinstance(absent, bool) or (adopt is None) is not absent:
        raise bad_request("expected either adopt: REF or absent: true")
    if adopt is not None and (not isinstance(adopt, str) or not adopt.isprintable() or not 0 < len(adopt) <= MAX_REF):
        raise bad_request(f"adopt: expected 1 to {MAX_REF} printable characters")
    return Resolution(uid, key, adopt, audit.read_reason(body))
