"""Stores volumes behind an `ApiServer`, which has no controller to create them."""

from __future__ import annotations

from rmctl.resources.kinds.volume import Copy, VolumeStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.support.http_serving import ApiServer


def put_volume(served: ApiServer, name: str, *, persistent: bool = True, **labels: str) -> None:
    copy = Copy(id="c1", node="n", name="data", state="current", since=1.0)
    ref, status = Ref("volume", name, "default"), VolumeStatus(copies=(copy,), persistent=persistent)
    served.store.write(lambda tx: resources.create(tx, ref, {"implicit": True}, status=status, labels=labels))
