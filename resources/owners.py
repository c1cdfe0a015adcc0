"""Personal projects, whose jobs run under their owner's Unix account."""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Any

from rmctl.resources.labels import PERSONAL_LABEL
from rmctl.resources.names import PERSONAL_PREFIX, label_problem

if TYPE_CHECKING:
    from rmctl.resources.resource import ManagedResource

PERSONAL_KINDS = frozenset({"bundle", "job", "migration", "reservation"})
"""The kinds that a personal project may hold."""
LOGIN_SOCKET = "/run/rmctl/login.sock"


def personal_project(account: str) -> str:
    """Return `user--ana` for `ana`. Only a hashed name has a second `--`, so no two accounts share a project."""
    if "--" not in account and not label_problem(account) and not label_problem(PERSONAL_PREFIX + account):
        return PERSONAL_PREFIX + account
    readable = re.sub("[^a-z0-9]+", "-", account.lower())[:30].strip("-")
    return f"{PERSONAL_PREFIX}{readable}--{hashlib.sha256(account.encode()).hexdigest()[:16]}"


def account_of(bundle: ManagedResource[Any, Any]) -> str | None:
    """Return the account that the bundle's jobs run as, or None unless its creator's personal project holds it."""
    user = bundle.user if PERSONAL_LABEL in bundle.labels else None
    return user if user is not None and personal_project(user) == bundle.project else None
