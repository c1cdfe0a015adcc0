"""Selects the keys of effects and runs that may be another spelling of a requested key."""

from __future__ import annotations

from sqlalchemy import ColumnElement

from rmctl.resources.seals import MARK
from rmctl.resources.secret_forms import MASK


def is_sealed_key(key: ColumnElement[str], plain: str | None) -> ColumnElement[bool]:
    """Match the keys that begin with a seal, which are a range of the index.

    `plain` is the opened form of a sealed key. It adds that key and those with MASK, which takes a scan.
    """
    begins_with_seal = (key > MARK) & (key < f"{MARK}g")  # a hexadecimal digit follows
    if plain is None:
        return begins_with_seal
    return begins_with_seal | (key == plain) | key.contains(MASK)
