"""Finds the resources that a deletion from a secret would break."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from rmctl.api.http import backup_passwords
from rmctl.controllers.providers.volume_commands import SECRET_KEYS
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.kinds.route import CHAIN_KEY, PRIVATE_KEY
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import Ref
from rmctl.resources.registry import BUILT_IN, all_kinds
from rmctl.resources.secret_references import SecretUse, secret_uses
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

KEYS_BY_FIELD: Mapping[str, Collection[str]] = {"backup": SECRET_KEYS, "certificate": (CHAIN_KEY, PRIVATE_KEY)}


def find_users(tx: Tx, secret: Ref, key: str | None) -> list[Ref]:
    """Return the users of a key, or with None, of any key. A bundle stands for its jobs and routes."""
    stored = set(secrets.list_keys(tx, secret.project, secret.name))
    deleted = stored if key is None else stored & {key}
    users = {}
    for resource in _list_candidates(tx, secret) if deleted else ():
        uses = [use for use in secret_uses(resource.document) if use.secret == secret.name]
        if any(_needs(use, deleted, stored) for use in uses) and not _has_ended(tx, resource):
            users[resource.uid] = resource
    if deleted == {backup_passwords.OLD_PASSWORD}:
        awaited = backup_passwords.list_awaiting_change(tx, secret)
        users = {uid: user for uid, user in users.items() if not isinstance(user, Volume) or user.ref in awaited}
    return sorted(user.ref for user in users.values() if user.owner not in users)


def _list_candidates(tx: Tx, secret: Ref) -> Iterator[AnyResource]:
    for kind in all_kinds():
        if kind.namespaced:
            yield from resources.list_mentioning(tx, kind.name, secret.project, mention_pattern(secret.name))
    if secret.project == PROJECT:
        yield from resources.list_all(tx, "node-service")


def mention_pattern(name: str) -> str:
    """A secret is named by the field `secret` or `secretEnvFrom`."""
    return f'%"secret%"{name}"%'


def _needs(use: SecretUse, deleted: set[str], stored: set[str]) -> bool:
    if use.key is not None:
        return use.key in deleted
    if use.follows_keys:
        return deleted == stored
    return not deleted.isdisjoint(KEYS_BY_FIELD.get(use.field, stored))


def _has_ended(tx: Tx, resource: AnyResource) -> bool:
    """A custom resource may need its secret to clean up. A finished run is kept only for its results."""
    if resource.ref.kind not in BUILT_IN:
        return False
    if resource.deleting or (isinstance(resource, Bundle) and resource.status.delete_at is not None):
        return True
    owner = None if resource.owner is None else resources.by_uid(tx, resource.owner)
    return owner is not None and _has_ended(tx, owner)
