"""Reservations from the CLI: booking, blocking other jobs, previews and expiry."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fleet import Fleet, a_fleet

SPEC = {"pool": "default", "devices": [{"class": "gpu", "count": 2}], "idempotencyKey": "once"}


def gpu_inventory(count: int) -> str:
    ids = [f"GPU-{at}" for at in range(count)]
    return json.dumps(
        [{"id": gpu_id, "class": "gpu", "links": [other for other in ids if other != gpu_id]} for gpu_id in ids]
    )


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        (fleet.directory / "devices.json").write_text(gpu_inventory(4))
        fleet.agent("box", "--capacity", "4", "--devices", str(fleet.directory / "devices.json"))
        assert fleet.rmctl("wait", "node/box").code == 0
        yield fleet


def test_a_reservation_waits_until_booked_gpus_are_released(fleet: Fleet) -> None:
    booked = fleet.rmctl("reserve", "big", "--gpus", "3", "--nvlink", "--for", "3d")
    assert (booked.code, booked.out) == (0, "reservation/big booked on box: GPU-0, GPU-1, GPU-2\n"), booked.err
    pending = fleet.rmctl("reserve", "late", "--gpus", "2")
    reason = "no node fits: 1 node has 1 gpu free, 2 needed"
    assert (pending.code, pending.out) == (6, f"reservation/late is waiting: {reason}\n"), pending.err
    assert fleet.rmctl("delete", "reservation/big").code == 0
    assert fleet.rmctl("wait", "reservation/late", "--for=condition=Booked").code == 0
    assert fleet.rmctl("get", "reservation/late", "-o", "jsonpath={.status.phase}").out.strip() == "active"
    assert fleet.rmctl("delete", "reservation/late").code == 0
    assert fleet.rmctl("wait", "reservation/late", "--for=delete").code == 0


def test_a_timed_reservation_expires_automatically(fleet: Fleet) -> None:
    booked = fleet.rmctl("reserve", "short", "--gpus", "4", "--for", "10s")
    assert booked.code == 0, booked.err
    ended = fleet.rmctl("wait", "reservation/short", "--for=jsonpath={.status.phase}=expired")
    assert ended.code == 0, ended.err
    again = fleet.rmctl("reserve", "again", "--gpus", "4")
    assert again.code == 0, again.err
    for name in ("short", "again"):
        assert fleet.rmctl("delete", f"reservation/{name}").code == 0


@pytest.mark.req("P136", "P139", "P144")
def test_a_preview_stores_nothing_and_matches_the_real_booking(fleet: Fleet) -> None:
    args = ("reserve", "next", "--gpus", "2", "--nvlink", "--for", "1h")
    dry_run = fleet.rmctl(*args, "--dry-run", "-o", "json")
    assert dry_run.code == 0, dry_run.err
    preview = json.loads(dry_run.out)
    assert (preview["fits"], preview["candidates"][0]["node"]) == (True, "box")
    assert fleet.rmctl("get", "reservation/next").code == 3
    booked = fleet.rmctl(*args)
    assert booked.out == f"reservation/next booked on box: {', '.join(preview['candidates'][0]['atoms'])}\n"
    too_many = fleet.rmctl("reserve", "--gpus", "9", "--dry-run", "-o", "json")
    assert too_many.code == 6
    assert json.loads(too_many.out) == {
        "fits": False,
        "candidates": [],
        "reason": "no node fits: 1 node has 2 gpu free, 9 needed",
    }
    assert fleet.rmctl("delete", "reservation/next").code == 0


@pytest.mark.req("P6", "PA2", "P55")
def test_an_empty_request_or_an_unknown_field_is_rejected(fleet: Fleet) -> None:
    nothing = fleet.rmctl("reserve", "none")
    assert (nothing.code, "devices: request at least one device or amount" in nothing.err) == (2, True), nothing.err
    labels = {"apiVersion": "rmctl/v1", "kind": "reservation", "metadata": {"name": "x"}}
    labels["spec"] = {"pool": "default", "devices": [{"class": "gpu", "count": 1}], "nodeLabels": {"a": "b"}}
    rejected = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(labels))
    assert (rejected.code, "unknown field spec.nodeLabels" in rejected.err) == (2, True), rejected.err


@pytest.mark.req("P137")
def test_plan_validates_a_reservation_manifest_and_stores_nothing(fleet: Fleet) -> None:
    document = {"apiVersion": "rmctl/v1", "kind": "reservation", "metadata": {"name": "seen"}, "spec": SPEC}
    planned = fleet.rmctl("plan", "-f", "-", stdin=json.dumps(document))
    assert (planned.code, "→ box  GPU-0, GPU-1" in planned.out) == (0, True), planned.out + planned.err
    assert fleet.rmctl("get", "reservation/seen").code == 3
    invalid = {**document, "spec": {**SPEC, "idempotencyKey": ""}}
    rejected = fleet.rmctl("plan", "-f", "-", stdin=json.dumps(invalid))
    assert (rejected.code, "spec.idempotencyKey: must not be empty" in rejected.err) == (2, True), rejected.err


def test_the_pool_lease_placer_books_every_reservation_that_fits(tmp_path: Path) -> None:
    config = tmp_path / "server.toml"
    config.write_text('[placement]\nplacer = "pool-lease"\nmaxBatch = 2\n')
    with a_fleet() as fleet:
        fleet.server("--config", str(config))
        (fleet.directory / "devices.json").write_text(gpu_inventory(4))
        fleet.agent("box", "--capacity", "4", "--devices", str(fleet.directory / "devices.json"))
        assert fleet.rmctl("wait", "node/box").code == 0
        for number in range(4):
            booked = fleet.rmctl("reserve", f"r{number}", "--gpus", "1")
            assert booked.code == 0, booked.out + booked.err
        assert fleet.rmctl("reserve", "r4", "--gpus", "1").code == 6
        assert fleet.rmctl("delete", "reservation/r0").code == 0
        assert fleet.rmctl("wait", "reservation/r4", "--for=condition=Booked").code == 0


def training(name: str, count: int) -> str:
    requirements = {
        "requiredCapacity": 0.1,
        "devices": [{"class": "gpu", "count": count}],
        "onRuntimeFailure": "avoidSpare",
    }
    job = {"jobName": "fit", "command": ["sh", "-c", "echo $RM_DEVICES; exec sleep 1000"], "requirements": requirements}
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}}
    return json.dumps({**bundle, "spec": {"pool": "default", "jobs": [job]}})


def test_a_job_runs_in_its_reservation_and_shares_the_node_when_it_expires(fleet: Fleet) -> None:
    booked = fleet.rmctl("reserve", "night", "--gpus", "3", "--for", "24s", "--holder", "train")
    assert booked.code == 0, booked.out + booked.err
    planned = fleet.rmctl("plan", "-f", "-", stdin=training("train", 2))
    assert "in its reservation night" in planned.out, planned.out + planned.err
    result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=training("train", 2))
    assert result.code == 0, result.err
    assert fleet.rmctl("logs", "train/fit").out == "GPU-0,GPU-1\n"
    assert "in reservation night until" in fleet.rmctl("why", "job/train/primary/fit").out
    assert fleet.rmctl("apply", "-f", "-", stdin=training("stranger", 2)).code == 0
    fleet.await_creation("job/stranger/primary/fit")
    unschedulable = fleet.rmctl("wait", "job/stranger/primary/fit", "--for=condition=Unschedulable")
    assert unschedulable.code == 0, unschedulable.err
    assert "has 1 gpu free, 2 needed" in fleet.rmctl("why", "job/stranger/primary/fit").out
    left = fleet.rmctl("wait", "job/train/primary/fit", "--for=jsonpath={.status.reservation}=", "--timeout", "60s")
    assert left.code == 0, left.out + left.err
    for name in ("train", "stranger"):
        running = fleet.rmctl("wait", f"job/{name}/primary/fit", "--timeout", "60s")
        assert running.code == 0, running.out + running.err
    assert sorted(fleet.rmctl("logs", f"{name}/fit").out.split()[-1] for name in ("train", "stranger")) == [
        "GPU-0,GPU-1",
        "GPU-2,GPU-3",
    ]
    for name in ("bundle/train", "bundle/stranger", "reservation/night"):
        assert fleet.rmctl("delete", name).code == 0
