"""Secrets that an owner writes. They outlive it, because a retained volume still needs its password."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from rmctl.api.http.access import audit
from rmctl.api.http.owners import safeguards
from rmctl.api.http.owners.authority import Authority
from rmctl.api.http.problems import conflict
from rmctl.controllers.fleet.traffic import secret_changed
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.auth.secrets import Ownership, ValueDigest
from rmctl.store.db.transaction import Tx


@dataclass(frozen=True)
class OwnedSecret:
    """A call of `ctx.own("secret", …)`. `unstored` are the keys whose stored value is different."""

    ref: Ref
    values: Mapping[str, str] = field(repr=False)
    digests: Mapping[str, ValueDigest]
    unstored: frozenset[str]
    force: bool


class IndexedKeys(NamedTuple):
    """The keys whose values must be stored before the transaction commits, and those that keep a person's value."""

    due: list[str]
    edited: list[str]


def write_index(tx: Tx, authority: Authority, secret: OwnedSecret) -> IndexedKeys:
    """Index the keys that are missing, or whose declared value has changed. Raises Problem."""
    _, name, project = secret.ref
    owner = authority.owner
    indexed = secrets.list_digests(tx, project, name)
    ownership = _claim(tx, owner.ref, secret, exists=bool(indexed))
    wanted = {key: digest.replacing(indexed.get(key)) for key, digest in secret.digests.items()}
    differing = [key for key, digest in wanted.items() if indexed.get(key) != digest]
    edited = [
        key for key in differing if key in indexed and ownership.digests.get(key) == wanted[key] and not secret.force
    ]
    changed = [key for key in differing if key not in edited]
    if changed:
        earlier = ownership.written_at if ownership.owner_generation == owner.generation else []
        recent = safeguards.check_rate(tx, secret.ref, earlier)
        ownership = ownership._replace(owner_generation=owner.generation, written_at=[*recent, tx.now])
        for key in changed:
            secrets.put(tx, project, name, key, wanted[key])
            audit.record_server_action(tx, f"set secret {project}/{name} {key}", by=authority.caller.name)
        secret_changed(tx, project, name)
    if changed or not wanted.items() <= ownership.digests.items():
        secrets.put_ownership(tx, project, name, ownership._replace(digests=ownership.digests | wanted))
        for key in wanted:
            secrets.unmark_managed(tx, project, name, key)
    return IndexedKeys(sorted(secret.unstored.difference(edited)), edited)


def _claim(tx: Tx, owner: Ref, secret: OwnedSecret, *, exists: bool) -> Ownership:
    """Ownership goes by name, so an owner that is deleted and applied again gets its secret back."""
    ownership = secrets.find_ownership(tx, secret.ref.project, secret.ref.name)
    if ownership is not None:
        holder = Ref(ownership.kind, ownership.name, owner.project)
        if holder == owner:
            return ownership
        if resources.contains(tx, holder):
            raise conflict(secret.ref, f"belongs to {holder}", hint="choose another name")
    if exists and not secret.force:
        raise conflict(secret.ref, "already exists", hint="choose another name, or adopt it with force=True")
    return Ownership(owner.kind, owner.name, digests={}, owner_generation=0, written_at=[])
