"""What a stored bundle says about the lifetime of its data."""

from __future__ import annotations

import pytest

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle, BundleSpec, BundleStatus
from rmctl.resources.labels import owner_labels
from rmctl.resources.names import Ref
from rmctl.resources.persistence import Persistence, persistence_of


@pytest.mark.parametrize(
    ("fields", "owner_kind", "expected"),
    [
        ({}, None, Persistence.DEFAULT),
        ({}, "git-sync", Persistence.DEFAULT),
        ({}, "preview", Persistence.TEMPORARY),
        ({"deleteAfterSeconds": 0}, None, Persistence.TEMPORARY),
        ({"deleteAfterSeconds": 60}, "git-sync", Persistence.TEMPORARY),
        ({"persistentVolumes": False}, None, Persistence.DECLINED),
        ({"persistentVolumes": True, "deleteAfterSeconds": 60}, "preview", Persistence.STATED),
    ],
)
def test_persistence_follows_the_document_and_the_owner(
    fields: Document, owner_kind: str | None, expected: Persistence
) -> None:
    document = {"jobs": [{"jobName": "db", "image": "postgres:16"}], **fields}
    labels = {} if owner_kind is None else owner_labels(Ref(owner_kind, "shop", "default"))
    spec = BundleSpec.model_validate(document)
    bundle = Bundle(Ref("bundle", "shop", "default"), "uid", 1, 1, spec, BundleStatus(), document, labels)
    assert persistence_of(bundle) is expected
