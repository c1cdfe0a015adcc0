"""Obtains a host's certificate, from the user's secret or by ordering one, with at most one open effect."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.controllers.fleet.traffic import CHALLENGES
from rmctl.controllers.kinds.route.view import RouteView
from rmctl.controllers.providers.certificates import PROVIDER
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import set_secret
from rmctl.resources.kinds.route import CHAIN_KEY, PRIVATE_KEY, Issuance, Route
from rmctl.resources.model import updated
from rmctl.resources.records.effect import CANCELLED, Effect, EffectRecord
from rmctl.resources.records.effect_kinds import FINISH_ORDER, IMPORT_CERTIFICATE, OPEN_ORDER

RETRY_SECONDS = (60.0, 300.0, 900.0, 3600.0)
"""Four failed orders per hour stay below Let's Encrypt's limit of five failed validations."""


class IssuanceStep(NamedTuple):
    issuance: Issuance
    effects: tuple[Effect, ...] = ()
    cancel: tuple[str, ...] = ()
    next_check: float | None = None


def advance(route: Route, view: RouteView, now: float) -> IssuanceStep:
    issuance, stored, is_own = route.status.issuance or Issuance(), view.stored, route.spec.certificate is not None
    if issuance.failed_source != view.source:
        issuance = Issuance(steps=issuance.steps)
    request = {"name": view.certificate_name, "source": view.source, "host": route.spec.host}
    for record in view.effects:
        is_current = not view.refusal and all(record.request[field] == value for field, value in request.items())
        if not record.final:
            message = record.error or ("reading its secret" if is_own else "ordering a certificate")
            waiting = updated(issuance, state="Failed" if record.code else "Ordering", message=message)
            return IssuanceStep(waiting, cancel=() if is_current or record.cancelled else (record.key,))
        if is_current and record.kind == OPEN_ORDER and record.state == "applied":
            return _start(issuance, FINISH_ORDER, route, record.request | {"order": record.external_ref})
        if is_current and record.code != CANCELLED:
            issuance = _after(issuance, record, now, retries=not is_own)
    renew_at = None if is_own or stored is None else stored.renew_at
    if stored is not None and (stored.source == view.source if is_own else now < stored.renew_at):
        return IssuanceStep(Issuance(state="Valid", steps=issuance.steps), next_check=renew_at)
    if issuance.failures and (is_own or now < (issuance.retry_at or 0.0)):
        return IssuanceStep(updated(issuance, state="Failed"), next_check=issuance.retry_at)
    if obstacle := _find_obstacle(route, view):
        return IssuanceStep(updated(issuance, state="Pending", message=obstacle))
    if (own := route.spec.certificate) is not None:
        return _start(issuance, IMPORT_CERTIFICATE, route, request | {"project": route.project, "from": own.secret})
    return _start(issuance, OPEN_ORDER, route, request)


def _start(issuance: Issuance, kind: str, route: Route, request: Document) -> IssuanceStep:
    steps = issuance.steps + 1
    effect = Effect(kind, f"certificate/{steps}", PROVIDER, request, target=route.name)
    message = "reading its secret" if kind == IMPORT_CERTIFICATE else "ordering a certificate"
    return IssuanceStep(updated(issuance, state="Ordering", message=message, steps=steps, retry_at=None), (effect,))


def _after(issuance: Issuance, record: EffectRecord, now: float, *, retries: bool) -> Issuance:
    if record.state == "applied":
        return Issuance(steps=issuance.steps)
    failures, source = issuance.failures + 1, record.request["source"]
    retry_at = now + RETRY_SECONDS[:failures][-1] if retries else None
    return updated(issuance, message=record.error or "", failures=failures, failed_source=source, retry_at=retry_at)


def _find_obstacle(route: Route, view: RouteView) -> str | None:
    if view.refusal:
        return view.refusal
    if view.orderer is not None:
        progress = view.orderer.status.issuance
        waiting = f"waiting for {view.orderer.ref}, which has the same host"
        return f"{waiting}: {progress.message}" if progress and progress.message else waiting
    if route.spec.certificate is not None:
        secret = route.spec.certificate.secret
        needed = f'secret "{secret}" needs the keys {CHAIN_KEY} and {PRIVATE_KEY}'
        return None if view.source else f"{needed}: {set_secret(route.project, secret, CHAIN_KEY)}"
    if view.edge is None or view.edge.spec.acme is None:
        return "set `certificate` in the route, or `acme` in the edge"
    if not view.source:
        return "waiting for the edge's ACME account; see `rmctl get edges`"
    if view.address is not None and not view.holders:
        return f"waiting until an edge node holds {view.address}"
    is_prepared = view.proxies and all(job.status.proxied.get(CHALLENGES) == view.source for job in view.proxies)
    return None if is_prepared else "waiting until every edge node can answer the challenge"
