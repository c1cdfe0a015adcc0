"""Finds the record of an effect or a run, although its key or request was stored with other parts sealed.

Which parts are sealed depends on the secrets that the reconcile had read at the time. Release 0.7.0 stored MASK in
their place. Neither difference may make an effect or a run happen again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from rmctl.controllers.definitions.ipc.sealer import Sealer
from rmctl.resources.canonical_json import canonical
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.workflow_run import RunRecord, RunRequest
from rmctl.resources.seals import ANY_SEAL, END, without_seals
from rmctl.resources.secret_forms import MASK
from rmctl.store import effects, workflow_runs
from rmctl.store.db.transaction import Tx


def find_effect(tx: Tx, sealer: Sealer, uid: str, effect: Effect) -> tuple[Effect, EffectRecord | None]:
    """Return the effect as it was recorded, and its record. A different request is left for the ledger to refuse."""
    effect = replace(effect, key=_indexable(sealer, effect.key))
    record = effects.find(tx, uid, effect.key)
    if record is None:
        key = _choose_key(sealer, partial(effects.list_sealed_keys, tx, uid), effect.key)
        record = None if key is None else effects.find(tx, uid, key)
    if record is None:
        return effect, None
    is_same = _is_same(sealer, [record.kind, record.request], [effect.kind, effect.request])
    source = record if is_same else effect
    return Effect(source.kind, record.key, effect.provider, source.request), record


def find_run(tx: Tx, sealer: Sealer, uid: str, key: str) -> RunRecord | None:
    """Return the latest attempt."""
    if (run := workflow_runs.find(tx, uid, _indexable(sealer, key))) is not None:
        return run
    stored = _choose_key(sealer, partial(workflow_runs.list_sealed_keys, tx, uid), key)
    return None if stored is None else workflow_runs.find(tx, uid, stored)


def as_recorded(sealer: Sealer, request: RunRequest, run: RunRecord | None) -> RunRequest:
    if run is None:
        return replace(request, key=_indexable(sealer, request.key))
    is_same = _is_same(sealer, run.input, request.input)
    return RunRequest(run.key, request.workflow, run.input if is_same else request.input)


def _indexable(sealer: Sealer, key: str) -> str:
    return key if sealer.hide(key) == key else sealer.prefix + END + key


def _choose_key(sealer: Sealer, list_sealed_keys: Callable[[str | None], list[str]], key: str) -> str | None:
    """Keys with different values in their seals are different. Only a value that is lost matches any other."""
    plain = sealer.open(key)
    by_opened = {sealer.open(stored): stored for stored in list_sealed_keys(None if plain == key else plain)}
    if (exact := by_opened.get(plain)) is not None:
        return exact
    return next((stored for opened, stored in by_opened.items() if _fits(sealer, without_seals(opened), key)), None)


def _is_same(sealer: Sealer, stored: Any, requested: Any) -> bool:
    """A request that differs only in a secret's value is the same, so that rotating a token breaks no reconcile."""
    if stored == requested:
        return canonical(stored) == canonical(requested)  # in Python, True equals 1
    match stored, requested:
        case str(), str():
            return without_seals(stored) == without_seals(requested) or _fills(sealer, stored, sealer.open(requested))
        case list(), list():
            pairs = zip(stored, requested, strict=False)
            return len(stored) == len(requested) and all(_is_same(sealer, *pair) for pair in pairs)
        case dict(), dict():
            renamed = [[key, item] for key, item in stored.items() if key not in requested]
            return len(stored) == len(requested) and all(
                _is_same(sealer, stored[key], item)
                if key in stored
                else any(_is_same(sealer, pair, [key, item]) for pair in renamed)
                for key, item in requested.items()
            )
        case _:
            return False


def _fills(sealer: Sealer, stored: str, text: str) -> bool:
    """Return True if `text` is `stored`, with some text in place of each value that is lost."""
    first, *rest = without_seals(sealer.open(stored)).split(MASK)
    if not rest:
        return text == first
    position = len(first)
    for part in rest[:-1]:
        if (found := text.find(part, position)) < 0:
            return False
        position = found + len(part)
    return text.startswith(first) and text[position:].endswith(rest[-1])


def _fits(sealer: Sealer, text: str, sealed: str) -> bool:
    """Return True if `text` is `sealed` with each seal either opened or masked."""
    position = end = 0
    for seal in ANY_SEAL.finditer(sealed):
        before = sealed[end : seal.start()]
        spellings = (before + sealer.open(seal[0]), before + MASK)
        found = next((spelling for spelling in spellings if text.startswith(spelling, position)), None)
        if found is None:
            return False
        position += len(found)
        end = seal.end()
    return text[position:] == sealed[end:]
