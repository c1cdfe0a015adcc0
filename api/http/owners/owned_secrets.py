"""Secrets that an owner writes. They outlive it, because a retained volume still needs its password."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from rmctl.api.http.access import audit
from rmctl.api.http.backup_passwords import OLD_PASSWORD, PASSWORD
from rmctl.api.http.owners import safeguards
from rmctl.api.http.owners.authority import Authority
from rmctl.api.http.problems import conflict
from rmctl.api.http.secret_holders import list_held_keys
from rmctl.controllers.fleet.traffic import secret_changed
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.records.messages import abridged
from rmctl.resources.registry import all_kinds
from rmctl.resources.secret_references import secret_uses
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.auth.secrets import Ownership, ValueDigest
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

BACKUP_PASSWORDS = (PASSWORD, OLD_PASSWORD)
MAX_NAMED = 3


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


class PrunedKeys(NamedTuple):
    """The keys that have left the index, and the resources that name each of the other omitted ones."""

    removed: dict[Ref, list[str]]
    users: dict[str, list[Ref]]


def write_index(tx: Tx, authority: Authority, secret: OwnedSecret) -> IndexedKeys:
    """Index the keys that are missing, or whose declared value has changed. Raises Problem."""
    _, name, project = secret.ref
    owner = authority.owner
    indexed = secrets.list_digests(tx, project, name)
    stored = secrets.find_ownership(tx, project, name)
    ownership = _claim(tx, owner, secret, stored, exists=bool(indexed))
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
            _audit(tx, authority, f"set secret {project}/{name} {key}")
        secret_changed(tx, project, name)
    if ownership != stored or not wanted.items() <= ownership.digests.items():
        secrets.put_ownership(tx, project, name, ownership._replace(digests=ownership.digests | wanted))
        for key in wanted:
            secrets.unmark_managed(tx, project, name, key)
    return IndexedKeys(sorted(secret.unstored.difference(edited)), edited)


def _claim(tx: Tx, owner: AnyResource, secret: OwnedSecret, stored: Ownership | None, *, exists: bool) -> Ownership:
    """Ownership goes by name, so an owner that is deleted and applied again gets its secret back."""
    kept_by = ""
    if stored is not None:
        holder = Ref(stored.kind, stored.name, owner.project)
        if holder == owner.ref:
            return stored._replace(is_omitted=False, is_released=stored.is_released and owner.deleting)
        if not stored.is_omitted and resources.contains(tx, holder):
            raise conflict(secret.ref, f"belongs to {holder}", hint="choose another name")
        if stored.is_released:
            return stored._replace(kind=owner.ref.kind, name=owner.name, is_omitted=False, is_released=False)
        kept_by = f", and was kept by {holder}"
    if exists and not secret.force:
        raise conflict(secret.ref, f"already exists{kept_by}", hint="choose another name, or adopt it with force=True")
    volumes = resources.list_all(tx, "volume", owner.project)
    is_backup_secret = any(each.spec.backup and each.spec.backup.secret == secret.ref.name for each in volumes)
    return Ownership(owner.ref.kind, owner.name, {}, 0, [], may_unlock_backups=exists or is_backup_secret)


def prune(tx: Tx, authority: Authority, declared: Mapping[Ref, OwnedSecret]) -> PrunedKeys:
    """Let go of the omitted secrets, which keep all of their keys. Unindex the others' omitted keys."""
    pruned = PrunedKeys({}, {})
    for name, ownership in secrets.list_owned(tx, authority.owner.ref).items():
        ref = Ref("secret", name, authority.owner.project)
        if ref not in declared:
            if not ownership.is_omitted:
                secrets.put_ownership(tx, ref.project, name, ownership._replace(is_omitted=True))
            continue
        keys = _list_omitted_keys(tx, declared[ref], ownership)
        users = _find_users(tx, authority.owner, name, keys)
        pruned.users.update({f"the key {key} of {ref}": each for key, each in sorted(users.items())})
        if unused := sorted(keys.difference(users)):
            _remove(tx, authority, ref, unused, ownership)
            pruned.removed[ref] = unused
    return pruned


def _list_omitted_keys(tx: Tx, secret: OwnedSecret, ownership: Ownership) -> set[str]:
    """Return the omitted keys that still have the owner's value, unless a backup may need them."""
    _, name, project = secret.ref
    keys = {key for key in ownership.digests if key not in secret.values}
    keys = {key for key in keys if secrets.find_digest(tx, project, name, key) == ownership.digests[key]}
    if ownership.may_unlock_backups:
        keys.difference_update(BACKUP_PASSWORDS)
    return keys


def _find_users(tx: Tx, owner: AnyResource, secret: str, keys: set[str]) -> dict[str, list[Ref]]:
    """The owner's own spec often names the secret that it writes, which is no use of the keys."""
    users: dict[str, list[Ref]] = {}
    for kind in all_kinds() if keys else ():
        for resource in resources.list_all(tx, kind.name, owner.project if kind.namespaced else None):
            named = {use.key for use in secret_uses(resource.document) if use.secret == secret and not use.follows_keys}
            for key in keys:
                if key in named or (None in named and resource.uid != owner.uid):
                    users.setdefault(key, []).append(resource.ref)
    return users


def _remove(tx: Tx, authority: Authority, ref: Ref, keys: list[str], ownership: Ownership) -> None:
    _, name, project = ref
    held = list_held_keys(tx, (job for job in resources.list_all(tx, "job", project) if isinstance(job, Job)), name)
    for key in keys:
        secrets.remove(tx, project, name, key, held=held)
        _audit(tx, authority, f"deleted secret {project}/{name} {key}")
    digests = {key: digest for key, digest in ownership.digests.items() if key not in keys}
    secrets.put_ownership(tx, project, name, ownership._replace(digests=digests))
    secret_changed(tx, project, name)
    authority.journal.notes.append(f"would remove {abridged(keys, MAX_NAMED)} from {ref}")


def _audit(tx: Tx, authority: Authority, verb: str) -> None:
    audit.record_server_action(tx, verb, by=authority.caller.name, reason=authority.cause)
