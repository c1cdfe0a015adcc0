"""Saves the round trip for a call of `ctx.own` that the server is certain to accept."""

from __future__ import annotations

import threading

from rmctl.controllers.definitions.sdk.effects import Ask
from rmctl.resources.canonical_json import MAX_DEPTH, Document, canonical, depth, size, without
from rmctl.resources.names import label_problem

MAX_DEFERRED_BYTES = 1024 * 1024


class DeferredChildren:
    """Wraps a reconcile's `ask`. The deferred calls are sent before any other request, so their order is retained.

    A call is deferred only if it differs from the last request in nothing but its name and spec, and the server has
    answered that request with `similar`: how many such calls it accepts. Any other call is sent, and raises if invalid.
    """

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self._lock = threading.RLock()
        self._names: set[str] = set()
        self._deferred: list[Document] = []
        self._deferred_bytes = 0
        self._accepted_options = ""
        self._accepted_kind = ""
        self._allowance = 0

    def ask(self, message: Document) -> Document:
        """The response to a deferred call has `load`, which returns the child's fields."""
        call = message.get("related", {})
        with self._lock:
            if self._can_defer(call):
                return self._defer(call)
            self._flush()
            self._allowance = 0
            response = self._ask(message)
            if call.get("method") == "own" and "value" in response:
                self._names |= {call["name"], response["value"]["name"]}
                self._accepted_options = _options_of(call)
                self._accepted_kind = response["value"]["kind"]
                self._allowance = response.get("similar", 0)
            return response

    def close(self) -> None:
        """Call this before sending a result."""
        with self._lock:
            self._allowance = 0
            self._flush()

    def _can_defer(self, call: Document) -> bool:
        if not self._allowance or call.get("method") != "own" or _options_of(call) != self._accepted_options:
            return False
        name, spec = call["name"], call["spec"]
        if not isinstance(name, str) or label_problem(name) or name in self._names:
            return False
        if not isinstance(spec, dict) or "deleteAfterSeconds" in spec or depth(call) > MAX_DEPTH:
            return False
        return self._deferred_bytes + size(call) <= MAX_DEFERRED_BYTES

    def _defer(self, call: Document) -> Document:
        child = {"kind": self._accepted_kind, "name": call["name"]}
        self._names.add(call["name"])
        self._deferred.append(call)
        self._deferred_bytes += size(call)
        self._allowance -= 1
        return {"value": child, "load": lambda: self._load(child)}

    def _load(self, child: Document) -> Document:
        with self._lock:
            return self._send(child)

    def _flush(self) -> None:
        if self._deferred:
            self._send(None)

    def _send(self, wanted: Document | None) -> Document:
        """After an error the calls remain deferred, so that the reconcile fails even if its author catches this."""
        response = self._ask({"related": {"method": "own_all", "calls": self._deferred, "wanted": wanted}})
        if "error" in response:
            raise RuntimeError(f"ctx.own: {response['error']}")
        self._deferred = []
        self._deferred_bytes = 0
        view: Document = response["value"]
        return view


def _options_of(call: Document) -> str:
    return canonical(without(call, "name", "spec"))
