"""Problems are grouped by their root cause, ranked by harm, and filtered for their reader."""

from __future__ import annotations

from typing import Any

from rmctl.controllers.fleet.incident_text import describe
from rmctl.resources.conditions import Cause, condition, merge, within_project
from rmctl.resources.names import Ref
from rmctl.resources.status.health import ResourceHealth
from rmctl.resources.status.incidents import Link, State, find_incidents

N1, V1, EDGE = Ref("node", "n1"), Ref("node", "v1"), Ref("edge", "default")
SHOP, DB = Ref("bundle", "shop", "shop"), Ref("job", "shop.primary.db", "shop")
BLOG, WEB = Ref("bundle", "blog", "blog"), Ref("job", "blog.primary.web", "blog")
ROUTE, PROXY = Ref("route", "www", "shop"), Ref("job", "rmctl-edge.primary.n1", "default")


def state(ref: Ref, reason: str, cause: Ref | None = None, **fields: Any) -> State:
    health = ResourceHealth(ref.kind, "False", reason, f"message of {ref.name}")
    return State(ref, health, 100.0, cause=cause and Link(cause), uid=ref.name)._replace(**fields)


def grouped(*states: State, projects: set[str] | None = None) -> list[tuple[list[Ref], list[Ref]]]:
    return [
        ([root.ref for root in incident.roots], [effect.ref for effect in incident.effects])
        for incident in find_incidents(states, projects)
    ]


TWO_LOST_NODES = (
    state(ROUTE, "NoEdge", EDGE),
    state(EDGE, "NotReady", PROXY),
    state(PROXY, "NoFit", N1),
    state(SHOP, "NoFit", DB, available="False"),
    state(DB, "NoFit", V1),
    state(N1, "Lost"),
    state(V1, "Lost"),
)


def test_roots_with_one_reason_share_an_incident_that_lists_outages_first() -> None:
    assert grouped(*TWO_LOST_NODES) == [([N1, V1], [SHOP, ROUTE, EDGE, PROXY, DB])]


def test_a_dead_bundle_ranks_before_a_halted_rollout_which_explains_its_canary() -> None:
    halted = state(BLOG, "RolloutFailed", WEB, available="True")
    assert grouped(
        halted._replace(health=halted.health._replace(stalled=True)),
        state(WEB, "CrashLooping", owner="blog"),
        state(SHOP, "CrashLooping", DB, available="False"),
        state(DB, "CrashLooping", owner="shop"),
    ) == [([DB], [SHOP]), ([BLOG], [WEB])]


def test_jobs_of_a_dead_bundle_are_not_mixed_with_those_of_a_serving_one() -> None:
    assert grouped(
        state(BLOG, "CrashLooping", available="True"),
        state(WEB, "CrashLooping", owner="blog"),
        state(SHOP, "CrashLooping", available="False"),
        state(DB, "CrashLooping", owner="shop"),
    ) == [([DB], [SHOP]), ([WEB], [BLOG])]


def test_a_waiting_resource_is_listed_only_as_the_effect_of_a_problem() -> None:
    waiting = state(WEB, "WaitingForJob", DB, is_problem=False)
    assert grouped(waiting, state(DB, "Starting", is_problem=False)) == []
    assert grouped(waiting, state(DB, "CrashLooping")) == [([DB], [WEB])]


def test_something_that_is_missing_is_a_root_although_it_has_no_status() -> None:
    secret = Ref("secret", "db", "shop")
    starting = state(DB, "Starting", is_problem=False)._replace(cause=Link(secret, "Missing"))
    (incident,) = find_incidents([starting])
    assert incident.roots == (State(secret, ResourceHealth("secret", "False", "Missing"), 100.0),)
    assert incident.effects == (starting,)


def test_dangling_references_and_cycles_are_harmless() -> None:
    assert grouped(state(DB, "NoFit", N1), State(N1, ResourceHealth("node", "True", "Connected"))) == [([DB], [])]
    assert grouped(state(DB, "NoFit", N1)) == [([DB], [])]
    assert grouped(state(DB, "NoFit", DB)) == [([DB], [])]
    cycle = (state(SHOP, "NoFit", DB), state(DB, "NoFit", WEB), state(WEB, "NoFit", DB))
    assert grouped(*cycle) == grouped(*reversed(cycle)) == [([WEB], [SHOP, DB])]


def test_a_long_chain_needs_no_recursion() -> None:
    refs = [Ref("job", f"chain.primary.j{number}", "shop") for number in range(3000)]
    (incident,) = find_incidents(state(ref, "NoFit", cause) for ref, cause in zip(refs, [*refs[1:], None], strict=True))
    assert ([root.ref for root in incident.roots], len(incident.effects)) == ([refs[-1]], 2999)


def test_a_reader_sees_only_its_projects_and_the_roots_that_affect_them() -> None:
    fleet = (*TWO_LOST_NODES, state(WEB, "NoFit", Ref("node", "n2")), state(Ref("node", "n2"), "Lost"))
    assert grouped(*fleet, projects={"shop"}) == [([N1, V1], [SHOP, ROUTE, DB])]
    assert [root.health.message for root in find_incidents(fleet, {"shop"})[0].roots] == ["", ""]
    assert grouped(*fleet, projects={"other"}) == []


def test_a_chain_never_ends_in_another_project() -> None:
    crashing = (*TWO_LOST_NODES[:2], state(PROXY, "CrashLooping"))
    assert grouped(*crashing, projects={"shop"}) == [([EDGE], [ROUTE])]


def test_a_condition_omits_an_empty_cause_and_stores_a_changed_one() -> None:
    plain = condition("Ready", False, "NoFit")
    assert "cause" not in plain.model_dump()
    stored = merge((), [plain], generation=1, now=1.0)
    assert merge(stored, [plain.because_of(N1)], generation=1, now=2.0) == (stored[0].because_of(N1),)


def test_a_cause_in_another_project_is_not_stored() -> None:
    causes = [
        within_project(condition("Ready", False, "NoEdge").because_of(cause), project).cause
        for cause, project in ((PROXY, "shop"), (EDGE, "shop"), (DB, "shop"), (PROXY, ""))
    ]
    assert causes == [None, Cause.of(EDGE), Cause.of(DB), Cause.of(PROXY)]


def test_the_job_of_a_one_off_command_is_not_named() -> None:
    pool, run = Ref("pool", "lab"), Ref("job", "mine.primary.run", "lab")
    bundle = state(Ref("bundle", "mine", "lab"), "NoFit", run, available="False")
    (incident,) = find_incidents((state(pool, "NoNodes"), state(run, "NoFit", pool), bundle), None)
    assert describe(incident, None).endswith(". mine is not running.")
