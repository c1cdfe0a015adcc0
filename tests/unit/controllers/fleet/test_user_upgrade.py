"""An upgrade from before 0.3.0 does not turn an annotation into a bundle's user."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from rmctl.controllers.fleet.upgrades.user_upgrade import rename_user_annotations
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import RESERVED_KINDS, Ref
from rmctl.store import resources
from rmctl.store.db import meta
from rmctl.store.maintenance.shadowing_kinds import KNOWN_KINDS
from tests.support.builders import a_bundle
from tests.support.stores import open_store


@pytest.mark.parametrize(
    ("previous_kinds", "key"),
    [
        (None, "rmctl/former-user"),
        (sorted(RESERVED_KINDS), "rmctl/former-user"),
        (sorted({*RESERVED_KINDS, "volume"}), "rmctl/user"),
    ],
)
def test_the_annotation_is_renamed_only_if_no_server_has_recorded_users(
    tmp_path: Path, previous_kinds: list[str] | None, key: str
) -> None:
    ref, annotations = Ref("bundle", "site", "default"), {"rmctl/user": "ana", "team": "web"}
    with closing(open_store(tmp_path, Threads())) as store:
        store.write(lambda tx: resources.create(tx, ref, a_bundle(), annotations=annotations))
        if previous_kinds:
            store.write(lambda tx: meta.put(tx, KNOWN_KINDS, previous_kinds))
        store.write(rename_user_annotations)
        with store.read() as tx:
            bundle = resources.get(tx, ref)
    assert (bundle.annotations, bundle.generation) == ({key: "ana", "team": "web"}, 1)
