"""Receives signed webhook deliveries, counts them, and enqueues each webhook's target resources."""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import hmac
import json
import re
from collections import Counter, OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal
from urllib.parse import unquote_to_bytes

import structlog
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.problems import Problem
from rmctl.api.http.resources.endpoints import RouteGroup
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.triggers import fill_placeholders, ref_of
from rmctl.resources.kinds.webhook import Webhook
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.resources.registry import resolve
from rmctl.resources.resource import ManagedResource
from rmctl.store import events, queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import StoreError

MAX_BODY_BYTES = 1024 * 1024
MAX_WAITING = 1000
FORM = "application/x-www-form-urlencoded"
PAYLOAD = b"payload="
BODY_TIMEOUT_SECONDS = 30.0
"""Timeout for reading a delivery. The sender cannot be authenticated until the whole body has arrived."""
MAX_SEEN = 20_000
"""Maximum number of delivery IDs cached for deduplication."""
TIMESTAMP = re.compile("[0-9]{1,12}")
BATCH_WINDOW_SECONDS = 0.05
"""Deliveries that arrive within this window are batched into one write."""
log = structlog.get_logger("rmctl.webhook")
Outcome = Literal["received", "refused", "unmatched"]
"""The delivery counters in a webhook's status."""
STATUS_WRITE_INTERVAL_SECONDS = 10.0
"""Minimum interval between writes to a webhook's status."""


def rejection() -> Problem:
    """Return the error for an unknown name, bad signature or stale timestamp, without revealing which one it was."""
    return Problem(404, "NotFound", "no webhook accepts this delivery")


class WebhookRoutes(RouteGroup):
    """The webhook endpoint. It responds once the reconciles have been committed to the work queue."""

    def __init__(self, services: Services, threads: Threads) -> None:
        super().__init__(services, threads)
        self._deliveries = DeliveryCounter(threads)
        self._seen: OrderedDict[tuple[str, str], float] = OrderedDict()
        self._due: set[Ref] = set()
        self._received: set[Ref] = set()
        self._waiting: list[asyncio.Future[None]] = []
        self._flushing: asyncio.Task[None] | None = None

    def routes(self) -> list[Route]:
        return [Route("/webhooks/{project}/{name}", self.receive, methods=["POST"])]

    async def receive(self, request: Request) -> Response:
        body = await messages.untrusted_body(request, "delivery", MAX_BODY_BYTES, BODY_TIMEOUT_SECONDS)
        ref = Ref("webhook", request.path_params["name"], request.path_params["project"])
        webhook = await self._threads.read(lambda tx: resources.find(tx, ref))
        if not isinstance(webhook, Webhook) or webhook.deleting:
            raise rejection()
        try:
            id_ = self._verify(webhook, request.headers, body)
        except Problem:
            self._deliveries.count(webhook, self._services.now(), "refused")
            raise
        self._deliveries.count(webhook, self._services.now(), "received")
        only = webhook.spec.only
        if only is not None and request.headers.get(only.name) not in only.values:
            return PlainTextResponse("ignored\n", 202)
        key = (webhook.uid, id_)
        if id_ and not self._is_new(key, webhook.spec.replay_seconds):
            return PlainTextResponse("already received\n", 202)
        targets = _target_resources(webhook, _payload(messages.media_type(request), body))
        try:
            await self._reconcile(webhook.ref, targets)
        except BaseException:
            self._seen.pop(key, None)
            raise
        if not targets:
            self._deliveries.count(webhook, self._services.now(), "unmatched")
            return PlainTextResponse(
                "accepted, but the payload lacks the fields that spec.wakes needs to identify a resource\n", 202
            )
        return PlainTextResponse("accepted\n", 202)

    def _verify(self, webhook: ManagedResource[Any, Any], headers: Mapping[str, str], body: bytes) -> str:
        """Return the delivery ID, or "" if it has none. Raises a problem if the signature or timestamp is invalid."""
        source, secrets = webhook.spec.secret, self._services.secrets
        value = None if secrets is None else secrets.value(webhook.project, source.secret, source.key)
        if not value:
            raise rejection()
        if webhook.spec.signature == "github":
            expected = "sha256=" + hmac.new(value.encode(), body, hashlib.sha256).hexdigest()
            provided = headers.get("x-hub-signature-256", "")
            if not hmac.compare_digest(expected.encode(), provided.encode()):
                raise rejection()
            # The header is not signed, so tie it to the body: a replay must not use up a future delivery's ID.
            delivery = headers.get("x-github-delivery", "")
            return delivery and hashlib.sha256(f"{expected}{delivery}".encode()).hexdigest()
        id_, timestamp = headers.get("webhook-id", ""), headers.get("webhook-timestamp", "")
        signed = f"{id_}.{timestamp}.".encode() + body
        expected = base64.b64encode(hmac.new(_signing_key(value), signed, hashlib.sha256).digest()).decode()
        signatures = headers.get("webhook-signature", "").split(" ")
        if not any(hmac.compare_digest(f"v1,{expected}".encode(), signature.encode()) for signature in signatures):
            raise rejection()
        if not id_ or not TIMESTAMP.fullmatch(timestamp):
            raise rejection()
        if abs(self._services.now() - int(timestamp)) > webhook.spec.replay_seconds:
            raise rejection()
        return id_

    def _is_new(self, key: tuple[str, str], seconds: float) -> bool:
        """Return True if this delivery has not been seen within the replay window, and remember it."""
        now = self._services.now()
        while self._seen and (len(self._seen) > MAX_SEEN or next(iter(self._seen.values())) < now):
            self._seen.popitem(last=False)
        if key in self._seen:
            return False
        self._seen[key] = now + 2 * seconds
        return True

    async def _reconcile(self, webhook: Ref, refs: list[Ref]) -> None:
        if len(self._waiting) >= MAX_WAITING:
            raise Problem(429, "TooManyRequests", "too many deliveries are pending", retry_after=1)
        self._due.update(refs)
        self._received.add(webhook)
        stored: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(stored)
        if self._flushing is None or self._flushing.done():
            self._flushing = asyncio.create_task(self._flush())
        await stored

    async def _flush(self) -> None:
        while self._waiting:
            await asyncio.sleep(BATCH_WINDOW_SECONDS)
            waiting, self._waiting = self._waiting, []
            due, self._due = sorted(self._due), set()
            received, self._received = sorted(self._received), set()
            try:
                await self._threads.write(partial(_enqueue, due=due, received=received))
            except Exception as error:  # noqa: BLE001  the senders get an error and retry
                for stored in waiting:
                    if not stored.done():
                        stored.set_exception(error)
            else:
                for stored in waiting:
                    if not stored.done():
                        stored.set_result(None)


def _enqueue(tx: Tx, due: list[Ref], received: list[Ref]) -> None:
    for ref in due:
        if resources.contains(tx, ref):
            queue.enqueue(tx, ref)
    for ref in received:
        webhook = resources.find(tx, ref)
        if webhook is not None:
            events.add(tx, ref, webhook.uid, Event("WebhookReceived", "received deliveries"))


def _payload(media: str, body: bytes) -> Document:
    """Return the JSON object in a delivery's body, or in the `payload` field of a form; empty if there is none.

    GitHub sends a form unless the webhook's content type is set to JSON. `curl --data` labels any body as a form.
    """
    document: Any = {}
    with suppress(ValueError, RecursionError):
        if media == FORM and body.startswith(PAYLOAD):
            body = unquote_to_bytes(body.removeprefix(PAYLOAD).partition(b"&")[0].replace(b"+", b" "))
        document = json.loads(body)
    return document if isinstance(document, dict) else {}


def _target_resources(webhook: ManagedResource[Any, Any], document: Document) -> list[Ref]:
    """Return the resources to enqueue for this delivery. Their names may come from the payload."""
    keys = [(target.kind, fill_placeholders(target.key, document)) for target in webhook.spec.wakes]
    return [ref_of(resolve(kind), key, webhook.project) for kind, key in keys if key]


def _signing_key(secret: str) -> bytes:
    """Return the HMAC key for a secret. Standard Webhooks secrets are base64 with a `whsec_` prefix."""
    if secret.startswith("whsec_"):
        try:
            return base64.b64decode(secret.removeprefix("whsec_"), validate=True)
        except (binascii.Error, ValueError):
            pass
    return secret.encode()


@dataclass
class DeliveryCounts:
    """A webhook's delivery counts since its status was last written. `last_at` is in Unix seconds."""

    numbers: Counter[Outcome] = field(default_factory=Counter)
    last_at: float = 0.0


class DeliveryCounter:
    """Accumulates delivery counts and flushes them to webhook statuses. Unflushed counts are lost on shutdown."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._counts: dict[tuple[Ref, str], DeliveryCounts] = {}
        self._writing: asyncio.Task[None] | None = None

    def count(self, webhook: ManagedResource[Any, Any], at: float, outcome: Outcome) -> None:
        count = self._counts.setdefault((webhook.ref, webhook.uid), DeliveryCounts())
        count.numbers[outcome] += 1
        count.last_at = max(count.last_at, at)
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write_counts())

    async def _write_counts(self) -> None:
        while self._counts:
            counts, self._counts = self._counts, {}
            try:
                unwritten = await self._threads.write(partial(_store_counts, counts=counts))
            except StoreError as error:
                log.warning("failed to write delivery counts", error=str(error))
                unwritten = counts
            for key, count in unwritten.items():
                newer = self._counts.setdefault(key, DeliveryCounts())
                newer.numbers += count.numbers
                newer.last_at = max(newer.last_at, count.last_at)
            await asyncio.sleep(STATUS_WRITE_INTERVAL_SECONDS)


def _store_counts(tx: Tx, counts: dict[tuple[Ref, str], DeliveryCounts]) -> dict[tuple[Ref, str], DeliveryCounts]:
    """Add the counts to each webhook's status.

    Skip webhooks whose latest spec has not been reconciled, and return their counts. Writing their status here would
    incorrectly mark the spec as observed.
    """
    deferred = {}
    for (ref, uid), count in counts.items():
        webhook = resources.find(tx, ref)
        if not isinstance(webhook, Webhook) or webhook.uid != uid or webhook.deleting:
            continue
        if webhook.status.observed_generation != webhook.generation:
            deferred[ref, uid] = count
            continue
        status = webhook.status
        updates: dict[str, float] = {name: getattr(status, name) + number for name, number in count.numbers.items()}
        updates["last_at"] = max(status.last_at or 0.0, count.last_at)
        resources.replace_status(tx, webhook, status.model_copy(update=updates))
    return deferred
