"""Renames the annotation `rmctl/user` in a database from before 0.3.0, where any operator could have set it."""

from __future__ import annotations

from contextlib import suppress

import structlog

from rmctl.resources.resource import USER_ANNOTATION
from rmctl.store import listing, resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.maintenance.shadowing_kinds import KNOWN_KINDS

log = structlog.get_logger("rmctl.store")
FORMER_USER_ANNOTATION = "rmctl/former-user"


def rename_user_annotations(tx: Tx) -> None:
    """Call this before `rename_shadowing_kinds`, which overwrites the record of the previous server's kinds."""
    if "volume" in (meta.find(tx, KNOWN_KINDS) or ()):  # the same release added this kind and `metadata.user`
        return
    for ref in listing.list_refs(tx, "bundle"):
        with suppress(Corrupt):
            bundle = resources.get(tx, ref)
            if bundle.user is not None:
                annotations = dict(bundle.annotations)
                annotations[FORMER_USER_ANNOTATION] = annotations.pop(USER_ANNOTATION)
                resources.replace(tx, bundle, annotations=annotations)
                log.warning("renamed a reserved annotation", bundle=ref.name, project=ref.project, key=USER_ANNOTATION)
