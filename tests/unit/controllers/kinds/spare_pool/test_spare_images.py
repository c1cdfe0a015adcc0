"""A spare prefetches the images of its templates, and reports progress in a condition."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect, EffectRecord
from tests.support.controllers_node import NOW, NodeStage, a_node, an_allocation, facts

WEB, API = "nginx:1.27", "registry.example/api:4"
GONE = f"{API}: registry.example has no such image"


def a_spare(**fields: Any) -> NodeStage:
    stage = NodeStage(a_node(spare={"warmFor": ["web"]}), images=(WEB, API))
    return replace(stage, **fields)


def pull(image: str, number: int = 1) -> Effect:
    return Effect("PullImage", f"pull/{number}/{image}", "agents", {"image": image}, "node-a")


def pulled(image: str, state: Any = "pending", number: int = 1, **fields: Any) -> dict[str, EffectRecord]:
    effect = pull(image, number)
    record = EffectRecord(
        "n", effect.key, Ref("node", "node-a"), effect.kind, effect.provider, effect.target, 1, effect.fingerprint,
        effect.request, state, 1, NOW,
    )  # fmt: skip
    return {effect.key: replace(record, **fields)}


@pytest.mark.req("F218")
def test_spare_pulls_each_missing_image_once():
    env = a_spare(facts=facts(images=(WEB,)))
    assert env.run().effects == (pull(API),)
    assert env.condition_tuple("ImagesPrefetched") == ("False", "Pulling", "is pulling 1 of 2 images")
    env.effects = pulled(API, error=f"pulling {API}, 120 of 480 MB")
    assert env.run().effects == ()


def test_spare_pulls_two_images_at_a_time_and_a_failed_pull_frees_its_slot():
    env = a_spare(images=("a:1", "b:1", "c:1", "d:1"))
    assert env.run().effects == (pull("a:1"), pull("b:1"))
    env.effects = pulled("a:1") | pulled("b:1")
    assert env.run().effects == ()
    env.effects = pulled("a:1", error="a:1: image not found in the registry", code="PULL_FAILED") | pulled("b:1")
    assert env.run().effects == (pull("c:1"),)


@pytest.mark.req("F219", "F382")
def test_images_count_once_the_node_has_reported_them():
    env = a_spare(effects=pulled(WEB, "applied", completed_at=NOW) | pulled(API))
    assert [event.type for event in env.run().events] == ["NodeStarted"]
    env.facts = facts(images=(API, WEB, "other:1"))
    [event] = env.run().events
    assert env.condition_tuple("ImagesPrefetched") == ("True", "AllHeld", "has prefetched 2 images")
    assert (event.type, event.severity, event.message) == (
        "ImagesPrefetched",
        "Normal",
        "has prefetched 2 images",
    )
    assert (env.run().events, env.node.status.images) == ((), (WEB, "other:1", API))


@pytest.mark.req("F382")
@pytest.mark.parametrize(
    "failed",
    [
        pulled(API, error=GONE, code="PULL_FAILED"),
        pulled(API, "rejected", error=GONE, code="UNSUPPORTED", completed_at=NOW),
    ],
    ids=["and is retried", "permanently"],
)
def test_failed_pull_emits_one_event_and_the_spare_stays_cold(failed: dict[str, EffectRecord]):
    env = a_spare(facts=facts(images=(WEB,)), effects=failed)
    [_, event] = env.run().events
    assert env.condition_tuple("ImagesPrefetched") == (
        "False",
        "PullFailed",
        f"failed to prefetch 1 of 2 images: {GONE}",
    )
    assert (event.type, event.severity) == ("ImagesPrefetched", "Warning")
    assert (env.run().events, env.run().effects) == ((), ())


@pytest.mark.parametrize(
    ("last", "again"),
    [
        (pulled(API, "applied", completed_at=NOW), 3600),
        (pulled(API, "rejected", code="UNSUPPORTED", error="upgrade it", completed_at=NOW), 3600),
        (pulled(API, "rejected", code="cancelled", completed_at=NOW), 0),
    ],
    ids=["removed since", "refused", "not wanted for a while"],
)
def test_a_pull_that_has_ended_is_repeated_after_an_hour(last: dict[str, EffectRecord], again: float):
    env = a_spare(facts=facts(NOW + again, images=(WEB,)), effects=last)
    if again:
        early = env.at(again - 10)
        assert (early.effects, early.requeue_after) == ((), 10)
    assert env.at(again).effects == (pull(API, 2),)


@pytest.mark.parametrize(
    "change",
    [
        {"images": (WEB,)},
        {"allocations": [an_allocation()]},
        {"node": a_node()},
        {"node": replace(a_node(spare={"warmFor": ["web"]}), deletion_timestamp=NOW)},
    ],
    ids=["of another template", "has a job", "no spare", "deleted"],
)
def test_unneeded_pulls_are_cancelled(change: dict[str, Any]):
    fields = {"facts": facts(images=(WEB,)), "effects": pulled(API) | pulled("old:1", "applied")} | change
    decision = a_spare(**fields).run()
    assert (decision.effects, decision.cancel) == ((), (pull(API).key,))


def test_silent_spare_neither_starts_nor_cancels_pulls():
    env = a_spare(effects=pulled(WEB))
    decision = env.at(20)
    assert (env.node.status.phase, decision.effects, decision.cancel) == ("silent", (), ())
