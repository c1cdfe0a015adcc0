"""Invalid specs sent directly to the server: the error names the field, and nothing is stored."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import func, select

from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.store import events
from rmctl.store.db.tables import metadata
from rmctl.store.errors import TooLarge
from tests.fixtures.api_servers import shared_api_with_pool  # noqa: F401
from tests.support.http_serving import API, ApiServer, a_document

MIB = 1024 * 1024


def a_job(name: str = "web", *, requirements: Any = None, **more: Any) -> dict[str, Any]:
    merged = {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", **(requirements or {})}
    return {"jobName": name, "command": ["x"], "requirements": merged, **more}


def row_counts(served: ApiServer) -> dict[str, int]:
    """Returns the row count of every table."""
    with served.store.read() as tx:
        return {
            name: tx.execute(select(func.count()).select_from(table)).scalar_one()
            for name, table in metadata.tables.items()
        }


def with_requirements(**requirements: Any) -> list[dict[str, Any]]:
    return [a_job(requirements=requirements)]


CASES = [
    ([a_job(command=["x", *["y" * 1000] * 3200])], "spec", "limit is 1048576 (1 MiB)"),
    ([a_job(env={f"N{i}": "v" for i in range(200_000)})], "spec", "limit is 1048576 (1 MiB)"),
    ([a_job(workingDir="../x")], "spec.jobs[0].workingDir", "must stay inside the job directory"),
    ([a_job(workingDir="/etc")], "spec.jobs[0].workingDir", "must stay inside the job directory"),
    ([a_job(runAs=0)], "spec.jobs[0].runAs", "jobs run as the agent's user"),
    (
        with_requirements(requiredMemoryMiB="1.5.Gi"),
        "spec.jobs[0].requirements.requiredMemoryMiB",
        "expected an integer, got string",
    ),
    (with_requirements(requiredMemoryMiB=-1), "spec.jobs[0].requirements.requiredMemoryMiB", "must be >= 0"),
    (with_requirements(requiredMemoryMiB=9e99), "spec.jobs[0].requirements.requiredMemoryMiB", "expected an integer"),
    ([a_job(coLocateWith=["web"])], "spec.jobs[0].coLocateWith", '"web" cannot be co-located with itself'),
    (
        [a_job("a"), a_job("b", coLocateWith=["a"], separateFrom=["a"])],
        "spec.jobs[1].coLocateWith",
        '"a" is also listed in separateFrom',
    ),
    (
        [
            a_job("a", coLocateWith=["b"], separateFrom=["c"]),
            a_job("b", coLocateWith=["c"]),
            a_job("c", coLocateWith=["a"]),
        ],
        "spec.jobs[0].separateFrom",
        "a → c",
    ),
    ([a_job(f"j{i}") for i in range(65)], "spec.jobs", "length must be at most 64"),
    ([a_job(schedule={"cron": "0 4 32 * *"})], "spec.jobs[0].schedule.cron", "is not a valid cron schedule"),
    ([a_job(endpoint_url="http://x")], "spec.jobs[0].endpoint_url", "unknown field"),
    (
        [a_job(readiness={"http": "http://other.invalid/x"})],
        "spec.jobs[0].readiness.http",
        "scheme or host not allowed",
    ),
    (
        [a_job(readiness={"http": "file:///etc/passwd"})],
        "spec.jobs[0].readiness.http",
        "scheme or host not allowed",
    ),
    (
        [a_job(readiness={"http": "gopher://x/"})],
        "spec.jobs[0].readiness.http",
        "scheme or host not allowed",
    ),
]


@pytest.mark.req("B55", "B59", "B61", "B62", "B65", "B69", "B70", "B73", "B75", "B77")
@pytest.mark.parametrize(("jobs", "field", "message"), CASES)
def test_an_invalid_spec_is_rejected_by_field_and_not_stored(served, jobs, field, message):
    before = row_counts(served)
    response = served.apply(a_document(spec={"pool": "local", "jobs": jobs}))
    assert response.status_code == 422, response.text
    cause = response.json()["details"]["causes"][0]
    assert (cause["field"], message in cause["message"]) == (field, True), cause
    assert row_counts(served) == before


@pytest.mark.parametrize(
    ("cron", "zone", "field", "message"),
    [
        ("61 * * * *", "UTC", "spec.cron", '"61 * * * *" is not a valid cron schedule'),
        ("* * 31 2 *", "UTC", "spec.cron", '"* * 31 2 *" is not a valid cron schedule'),
        ("* * * * *", "Mars/X", "spec.timeZone", '"Mars/X" is not a known time zone'),
    ],
)
def test_a_schedule_that_can_never_fire_is_rejected(served, cron, zone, field, message):
    wakes = [{"kind": "bundle", "key": "b"}]
    response = served.apply(a_document("schedule", spec={"cron": cron, "timeZone": zone, "wakes": wakes}))
    assert response.status_code == 422, response.text
    cause = response.json()["details"]["causes"][0]
    assert (cause["field"], message in cause["message"]) == (field, True), cause


@pytest.mark.parametrize(
    ("cron", "zone"), [("0 4 * * 1", "UTC"), ("*/5 * * * *", "Europe/Madrid"), ("0 0 29 2 *", "UTC")]
)
def test_valid_schedules_are_accepted(served, cron, zone):
    wakes = [{"kind": "bundle", "key": "nightly"}]
    document = a_document("schedule", spec={"cron": cron, "timeZone": zone, "wakes": wakes})
    assert served.apply(document, dryRun="All").status_code == 200


@pytest.mark.req("B20")
def test_the_error_for_an_oversized_body_states_the_spec_limit(served):
    before = row_counts(served)
    response = served.client.post(
        f"{API}/batch", content=b" " * (5 * MIB + 1), headers={"Content-Type": "application/json"}
    )
    assert (response.status_code, "1048576 bytes (1 MiB)" in response.json()["message"]) == (413, True)
    assert row_counts(served) == before


@pytest.mark.req("B108")
def test_an_event_payload_has_a_size_limit(served):
    payload = {"x": "y" * (64 * 1024)}
    with pytest.raises(TooLarge, match="event payload is 65544 bytes, limit is 65536"):
        served.store.write(lambda tx: events.add(tx, Ref("pool", "local"), "u", Event("X", "x", payload=payload)))
