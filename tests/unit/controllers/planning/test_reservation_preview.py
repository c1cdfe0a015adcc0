"""Reservation previews: candidates, failure reasons, gangs, whole nodes and preemption victims."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.planning.reservation_preview import ReservationPreviews
from rmctl.controllers.registry import WATCHES
from rmctl.resources.devices import Booking, Device
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import device_bookings, ledger
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.previews import sandbox_of

LABELS = {"rmctl/cap.devices.limits": "1"}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store.open(tmp_path, FakeClock(), WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool(ranking="weighted")))
    yield opened
    opened.close()


def node(store: Store, name: str, count: int = 8, **labels: str) -> None:
    ids = [f"{name}-{at}" for at in range(count)]
    devices = tuple(
        Device(device_id, "gpu", links={other: "NV" for other in ids if other != device_id}) for device_id in ids
    )
    store.write(lambda tx: resources.create(tx, Ref("node", name), {"pool": "local"}, labels={**LABELS, **labels}))
    store.write(lambda tx: ledger.set_capacity(tx, name, "local", {"vcpu": (4000, 4000)}))
    store.write(lambda tx: device_bookings.set_devices(tx, name, devices))


def preview(store: Store, **spec: Any) -> dict[str, Any]:
    document = {"pool": "local", "devices": [{"class": "gpu", "count": 8, "topology": "nvlink-all"}], **spec}
    return preview_all(store, asked=document)[0]


def preview_all(store: Store, **documents: dict[str, Any]) -> list[dict[str, Any]]:
    refs = {Ref("reservation", name, "default"): document for name, document in documents.items()}
    with sandbox_of(store, None, refs) as sandbox:
        previews = ReservationPreviews(sandbox, sandbox.write(lambda tx: [resources.get(tx, ref) for ref in refs]))
        sandbox.settle()
        return [sandbox.read(partial(previews.read, ref)) for ref in refs]


@pytest.mark.req("P139")
def test_node_with_eight_linked_gpus_scores_two_and_a_quarter(store: Store) -> None:
    node(store, "a")
    device_ids = [f"a-{at}" for at in range(8)]
    assert preview(store) == {"fits": True, "candidates": [{"node": "a", "atoms": device_ids, "score": 2.25}]}


@pytest.mark.req("P140")
def test_preview_lists_at_most_ten_candidates_best_first(store: Store) -> None:
    for number in range(12):
        node(store, f"n{number:02}", 14 - number)  # none has a single linked pair, which would rank lower
    candidates = preview(store, devices=[{"class": "gpu", "count": 1}])["candidates"]
    assert [candidate["node"] for candidate in candidates] == [f"n{number:02}" for number in range(11, 1, -1)]


@pytest.mark.req("P141")
def test_gang_preview_lists_the_members_of_the_best_placement(store: Store) -> None:
    for name, domain in (("a", "x"), ("b", "y"), ("c", "y")):
        node(store, name, **{"fabric.domain": domain})
    candidates = preview(store, gang={"size": 2})["candidates"]
    assert [(candidate["node"], len(candidate["atoms"])) for candidate in candidates] == [("b", 8), ("c", 8)]
    reason = preview(store, gang={"size": 4})
    message = "3 of 4 members fit; for the next member, no node fits: 3 nodes have 0 gpu free, 8 needed"
    assert reason == {"fits": False, "candidates": [], "reason": message}


@pytest.mark.req("P142")
def test_node_binding_preview_lists_the_eligible_nodes(store: Store) -> None:
    node(store, "a", 2)
    node(store, "b", 2)
    store.write(lambda tx: ledger.block(tx, "b", "cordoned"))
    candidates = preview(store, devices=[], binding="node")["candidates"]
    assert [(candidate["node"], candidate["atoms"]) for candidate in candidates] == [
        ("a", ["a-0", "a-1"]),
        ("b", ["b-0", "b-1"]),
    ]


@pytest.mark.req("P143")
def test_preemption_victims_are_reported_only_for_a_non_preemptible_reservation(store: Store) -> None:
    node(store, "a")
    cheap = Ref("reservation", "cheap", "default")

    def book(tx) -> None:
        reservation = resources.create(
            tx, cheap, {"pool": "local", "devices": [{"class": "gpu", "count": 1}], "preemptible": True}
        )
        allocation = Allocation(
            f"{reservation.uid}.1.0",
            reservation.uid,
            cheap,
            "0",
            "local",
            "a",
            0,
            devices=(Booking("a-3"),),
            starts_at=1.0,
        )
        ledger.reserve(tx, allocation)

    store.write(book)
    result = preview(store, preempts=True)
    assert result["preemptible"] == {"reservations": ["cheap"], "startsAt": rfc3339(1000.0)}
    assert (result["fits"], result["candidates"]) == (False, [])
    assert "preemptible" not in preview(store, preemptible=True)
    assert "preemptible" not in preview(store, devices=[{"class": "gpu", "count": 9}])


@pytest.mark.parametrize("window", [{"end": 1.0}, {"start": 1.0, "durationSeconds": 5}])
def test_reservation_whose_window_has_passed_does_not_fit(store: Store, window: dict[str, Any]) -> None:
    node(store, "a")
    fields = {name: rfc3339(value) if name != "durationSeconds" else value for name, value in window.items()}
    assert preview(store, **fields)["reason"] == "expired before capacity became available"


def test_booked_reservation_previews_its_current_node(store: Store) -> None:
    for name in ("a", "b"):
        node(store, name)
    own = Allocation(
        "r.1.0", "r", Ref("reservation", "asked", "default"), "0", "local", "b", 0,
        devices=tuple(Booking(f"b-{at}") for at in range(8)), starts_at=0.0,
    )  # fmt: skip

    def book(tx) -> Any:
        spec = {"pool": "local", "devices": [{"class": "gpu", "count": 4}]}
        reservation = resources.create(tx, Ref("reservation", "asked", "default"), spec)
        ledger.reserve(tx, replace(own, id=f"{reservation.uid}.1.0", uid=reservation.uid))
        return reservation

    store.write(book)
    candidates = preview(store, devices=[{"class": "gpu", "count": 2}])["candidates"]
    assert [(candidate["node"], len(candidate["atoms"])) for candidate in candidates] == [("b", 2)]


def test_previews_in_one_batch_share_capacity(store: Store) -> None:
    node(store, "a", 4)
    spec = {"pool": "local", "devices": [{"class": "gpu", "count": 3}]}
    assert [booking["fits"] for booking in preview_all(store, one=spec, two=spec)] == [True, False]
