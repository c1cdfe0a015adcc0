"""Malformed reservation requests are rejected before the store takes a lock or writes anything."""

from __future__ import annotations

import pytest

from rmctl.store.store import Store
from tests.support.http_serving import API, serving

GPU = {"class": "gpu", "count": 1}
INVALID_SPECS = [
    {},
    {"devices": [{"class": "gpu", "count": 0}]},
    {"devices": [{"class": "gpu", "count": 1.5}]},
    {"devices": [{"class": "gpu", "count": 1, "selector": "a b"}]},
    {"devices": [GPU], "nodeLabels": {"a": "b"}},
    {"devices": [GPU], "end": "2020-01-01T00:00:00Z", "durationSeconds": 5},
    {"amounts": {"vcpuMilli": -1}},
    {"devices": [GPU], "gang": {"size": 1}},
]


RESERVATION = {"apiVersion": "rmctl/v1", "kind": "reservation", "metadata": {"name": "r"}}


@pytest.mark.req("P7", "P6", "P8")
@pytest.mark.parametrize("verb", ["batch", "batch-behind-a-pool", "post", "put", "apply-patch", "merge-patch"])
def test_a_malformed_request_is_rejected_before_any_write(verb: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with serving() as served:
        served.put_pool()
        booked = served.apply({**RESERVATION, "spec": {"pool": "local", "devices": [GPU]}})
        assert booked.status_code == 200, booked.text
        path = f"{API}/reservations/r"
        writes: list[str] = []
        for name in ("write", "write_all"):
            monkeypatch.setattr(Store, name, lambda *_a, name=name, **_k: writes.append(name))
        for invalid in INVALID_SPECS[verb == "apply-patch" :]:  # an empty apply keeps the stored spec
            spec = {"pool": "local", "devices": None, **invalid}
            document = {**RESERVATION, "spec": spec}
            match verb:
                case "batch":
                    response = served.apply(document)
                case "batch-behind-a-pool":
                    pool = {"apiVersion": "rmctl/v1", "kind": "pool", "metadata": {"name": "more"}, "spec": {}}
                    response = served.apply(pool, document)
                case "post":
                    document["metadata"] = {"name": "another"}
                    response = served.client.post(f"{API}/reservations", json=document)
                case "put":
                    response = served.client.put(path, json=document)
                case "apply-patch":
                    response = served.patch(
                        "reservations/r", document, "apply-patch+yaml", fieldManager="x", force="true"
                    )
                case _:
                    response = served.patch("reservations/r", {"spec": spec})
            assert response.status_code in (400, 422), (invalid, response.text)
        monkeypatch.undo()
        assert writes == []
