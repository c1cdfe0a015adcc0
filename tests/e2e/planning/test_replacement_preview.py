"""`plan -f` shows the end of a tier's rollout, and the real planner then reaches the same end."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.views.improvements import replacement_lines
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.store import changes, resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import FIXED, SMALL, ElasticFleet, a_tier, elastic_fleet, ref_of
from tests.support.improving import DOUBLE, NEW_IMAGE, PATIENT, POOL, boot, cost, improve, rent, roll, set_tier
from tests.support.previews import preview_replacement


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[ElasticFleet]:
    with elastic_fleet(tmp_path, clouds) as instance:
        instance.apply(POOL, {"tiers": [FIXED], "disconnect": PATIENT})
        set_tier(instance, SMALL)
        improve(instance, "outdated")
        yield instance


def tiers(*types: Any, **tier: Any) -> dict[str, Any]:
    return {"tiers": [FIXED, a_tier("cloud", candidateInstanceTypes=types, **tier)]}


def preview(fleet: ElasticFleet, change: dict[str, Any], **options: Any) -> Any:
    document = fleet.get(POOL).document | change
    return preview_replacement(fleet.store, fleet.manager.fleet, ref_of(POOL), document, **options)


def test_a_change_of_type_is_priced_before_at_the_peak_and_afterwards(fleet: ElasticFleet) -> None:
    rent(fleet, a=2, b=2, c=2)
    fleet.restart_server()  # nothing that the preview needs is cached
    with fleet.store.read() as tx:
        head = changes.head(tx)
    assert list(replacement_lines(preview(fleet, tiers(DOUBLE)))) == [
        "pool/local would replace 3 of 3 outdated instances",
        "  cost before  0.3 per hour",
        "  at the peak  0.7 per hour",
        "  afterwards   0.4 per hour",
    ]
    with fleet.store.read() as tx:
        assert (changes.head(tx), len(fleet.cloud.instances)) == (head, 3)
    fleet.apply(POOL, tiers(DOUBLE))
    roll(fleet)
    assert cost(fleet) == 0.4


def test_each_instance_that_is_left_behind_has_a_reason(fleet: ElasticFleet) -> None:
    fleet.apply("bundle/fixed", a_bundle(a_job_entry(requirements={"requiredCapacity": 2})))
    unmovable, protected = boot(fleet, "fixed"), rent(fleet, protected=2, briefly=2)
    for name, hours in (("protected", 48), ("briefly", 0.5)):
        until = {PROTECTED_UNTIL: rfc3339(int(fleet.clock.time + hours * HOUR))}
        bundle = fleet.get(f"bundle/{name}")
        fleet.write(lambda tx, bundle=bundle, until=until: resources.replace(tx, bundle, annotations=until))
    result = preview(fleet, tiers(SMALL, machine=NEW_IMAGE))
    reasons = {each["node"]: each["reason"] for each in result["leftBehind"]}
    assert (result["replaced"], reasons.keys()) == (1, {unmovable, protected})
    assert "job/fixed/primary/web is not movable" in reasons[unmovable]
    assert "protected/primary/web is protected until " in reasons[protected]


def test_a_tier_without_headroom_is_left_behind(fleet: ElasticFleet) -> None:
    rent(fleet, a=2)
    result = preview(fleet, tiers(SMALL, machine=NEW_IMAGE, maxNodes=1))
    assert result["perHour"] == {"before": 0.1, "peak": 0.1, "after": 0.1}
    assert "needs headroom (raise maxNodes to 2)" in result["leftBehind"][0]["reason"]


@pytest.mark.parametrize(("cron", "tier"), [("0 3 * * *", {"maxAgeHours": 24}), ("0 0 29 2 *", {})])
def test_the_preview_waits_for_maintenance_windows_and_ends_although_instances_age(fleet, cron, tier) -> None:
    rent(fleet, a=2, b=2)
    disruption = {"improve": ["outdated"], "windows": [{"cron": cron, "durationSeconds": 900}]}
    result = preview(fleet, tiers(DOUBLE, **tier) | {"disruption": disruption})
    assert (result["replaced"], result["perHour"]["after"], "incomplete" in result) == (2, 0.4, False)


def test_the_final_cost_includes_a_later_return(fleet: ElasticFleet) -> None:
    rent(fleet, a=2)
    set_tier(fleet, DOUBLE)
    rent(fleet, b=2)
    fleet.join("n1", 4)
    change = {"disruption": {"improve": ["outdated", "return"], "quietSeconds": 2 * HOUR}}
    assert preview(fleet, change)["perHour"] == {"before": 0.5, "peak": 0.5, "after": 0}


def test_at_the_time_limit_the_preview_shows_how_far_it_came(fleet: ElasticFleet) -> None:
    rent(fleet, a=2, b=2)
    calls = []
    preview(fleet, tiers(DOUBLE), has_time=lambda: not calls.append(None))
    budget = iter(range(len(calls) * 6 // 10))
    result = preview(fleet, tiers(DOUBLE), has_time=lambda: next(budget, None) is not None)
    assert list(replacement_lines(result)) == [
        "pool/local would replace at least 1 of 2 outdated instances (incomplete: the preview reached its time limit)",
        "  cost before  0.2 per hour",
        "  peak so far  0.6 per hour",
        "  cost so far  0.5 per hour",
    ]
