"""A pool's `queue`: queued versus unschedulable, project limits, fair share and backfill."""

from __future__ import annotations

import math
from collections.abc import Iterator

import pytest

from rmctl.api.http.access.projects import redact
from rmctl.api.http.services import Caller
from rmctl.controllers.planning.replay import replay
from rmctl.controllers.scheduling import turn
from rmctl.placement import fleet as placement_fleet
from rmctl.resources import conditions
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.status.health import health_of
from rmctl.resources.validation import Invalid, parse
from rmctl.resources.wire import to_wire
from tests.fixtures.array_fleets import queue_stage_factory  # noqa: F401
from tests.support.array_fleet import ArrayFleet, array_fleet
from tests.support.builders import a_bundle, a_pool
from tests.support.elastic_fleet import FIXED, ElasticFleet, a_tier
from tests.support.queue_stage import a_gpu_bundle, ready

pytestmark = pytest.mark.slow

BACKFILL = {"backfill": True}


def limited(**limits: float) -> dict:
    return {"projects": {"*": {"limits": limits}}}


@pytest.fixture
def fleet(tmp_path, clouds) -> Iterator[ArrayFleet]:
    with array_fleet(tmp_path, clouds) as instance:
        yield instance


def problems(fleet: ElasticFleet) -> tuple[set[str], set[str]]:
    """The resources that the pages show as problems, and those that an alert could report."""
    with fleet.store.read() as tx:
        index = fleet.manager.fleet.status_index.read(tx)
    shown = {entry.stored_name for entry in index.problems(fleet.clock.time + 3600)}
    return shown, {problem.ref.name for problem in index.alertable(None)}


@pytest.mark.parametrize(
    ("projects", "error"),
    [
        ({"Vision": {}}, 'spec.queue.projects: "Vision" is neither "*" nor a project name: expected lower-case'),
        ({"*": {"limits": {"cpu": 1}}}, 'spec.queue.projects.*.limits: unknown resource "cpu": use "vcpu"'),
        ({"a": {"limits": {"GPU": 1}}}, 'spec.queue.projects.a.limits: unknown resource "GPU": use "gpu"'),
        ({"a": {"limits": {"a b": 1}}}, 'unknown resource "a b": expected vcpu, memoryMiB or a device class'),
        ({"a": {"limits": {"gpu": -1}}}, "spec.queue.projects.a.limits.gpu: "),
        ({"a": {"limits": {"gpu": 0.0001}}}, "must have at most three decimal places"),
        ({"a": {"weight": 0}}, "spec.queue.projects.a.weight: "),
        ({"a": {"weight": 1001}}, "spec.queue.projects.a.weight: "),
        (["a"], "spec.queue.projects: "),
    ],
)
def test_bad_queue_settings_get_one_error(projects, error):
    with pytest.raises(Invalid) as raised:
        parse(PoolSpec, a_pool(queue={"projects": projects}))
    (only,) = raised.value.errors
    assert error in f"{only.path}: {only.message}"


def test_a_named_project_inherits_what_it_does_not_set():
    projects = {"*": {"weight": 2, "limits": {"gpu": 8, "vcpu": 64}}, "vision": {"limits": {"gpu": 12}}}
    queue = parse(PoolSpec, a_pool(queue={"projects": projects})).queue
    assert (queue.weight_of("vision"), queue.limits_of("vision")) == (2, {"gpu": 12, "vcpu": 64})


def test_a_job_that_fits_an_empty_node_is_queued_and_is_not_a_problem(pool, fleet):
    stage = pool({})
    for name, gpus in (("running", 4), ("first", 4), ("second", 1), ("never", 5)):
        stage.submit(name, gpus)
    fleet.advance(2)
    assert stage.states("running", "first", "second", "never") == ["n1", "Queued", "Queued", "NoFit"]
    assert ready(stage.get("bundle", "first"))[0] == "Queued"
    assert problems(fleet) == ({"never", "never.primary.j"}, {"never", "never.primary.j", "local"})
    assert stage.why("second") == "is queued: 2 of 2; waiting for capacity to become free."
    status = fleet.get("pool/local").status.queue
    assert (status.queued_jobs, status.unschedulable_jobs) == (2, 1)


def test_a_queued_job_becomes_unschedulable_when_its_only_node_is_cordoned(pool, fleet):
    stage = pool({})
    stage.submit("running", 4)
    stage.submit("next", 4)
    fleet.apply("node/n1", {"cordoned": True})
    assert stage.states("next") == ["NoFit"]


@pytest.mark.parametrize("fields", [{}, {"gang": True, "count": 2}])
def test_a_job_that_never_fits_does_not_count_held_capacity_as_used(pool, fields):
    stage = pool(BACKFILL)
    stage.submit("running", 1)
    stage.submit("large", 4)
    stage.submit("never", 5, **fields)
    assert stage.held("large") == ["n1"]
    assert "has 3 gpu free, 5 needed" in ready(stage.get("job", "never.primary.j"))[1]
    assert "has 0 gpu free" not in repr(stage.fleet.why_of(stage.job("never")))


def test_a_job_that_must_avoid_its_only_node_is_unschedulable(pool, fleet):
    pool({})
    entries = [{**a_gpu_bundle()["jobs"][0], "jobName": name} for name in "ab"]
    fleet.apply("bundle/apart", {"pool": "local", "jobs": [entries[0], {**entries[1], "separateFrom": ["a"]}]})
    assert sorted(ready(job)[0] for job in fleet.list("job")) == ["NoFit", "Running"]


def test_a_service_that_is_queued_after_losing_its_node_is_an_outage(pool, fleet):
    stage = pool({}, nodes=2)
    stage.submit("other", 4, node="n2")
    stage.submit("web", 4)
    fleet.disconnect("n1")
    fleet.advance(70, step=5)
    available = conditions.find(stage.get("bundle", "web").status.conditions, "Available")
    assert (stage.states("web"), available.status) == (["Queued"], "False")
    health = health_of(stage.get("bundle", "web"))
    assert (health.reason, health.needs_attention(0.0)) == ("NoFit", True)


def test_a_pool_without_queue_does_none_of_the_queues_work(pool, fleet, monkeypatch):
    calls = []
    for owner, name in ((turn.Turn, "among"), (placement_fleet, "PoolUsage"), (placement_fleet.FleetView, "emptied")):
        monkeypatch.setattr(owner, name, lambda *_, name=name, **__: calls.append(name))
    stage = pool(None)
    stage.submit("first", 4)
    stage.submit("second", 4)
    assert stage.states("second") == ["NoFit"]
    stage.finish("first")
    fleet.advance(1)
    assert (stage.states("second"), calls, fleet.get("pool/local").status.queue) == (["n1"], [], None)


def test_moving_up_in_a_long_queue_costs_nothing(pool, fleet):
    stage = pool({"backfill": True, "fairShare": True}, gpus=1)
    stage.submit("running")
    stage.submit("a/sweep", count=50)
    stage.submit("b/sweep", count=50)
    versions = {job.uid: job.resource_version for job in fleet.list("job")}
    reconciles = fleet.manager.reconciler.reconcile_count
    stage.finish("running")
    assert sum(job.resource_version != versions[job.uid] for job in fleet.list("job")) <= 4
    assert fleet.manager.reconciler.reconcile_count - reconciles < 25
    fleet.advance(2)
    versions = {job.uid: job.resource_version for job in fleet.list("job")}
    fleet.advance(35, step=5)
    assert {job.uid: job.resource_version for job in fleet.list("job")} == versions


def test_a_project_waits_at_its_limit_while_others_start(pool):
    stage = pool(limited(gpu=2), nodes=2)
    for name in ("nlp/a", "nlp/b", "nlp/c", "vision/a"):
        stage.submit(name)
    stage.submit("nlp/cpu", 0)
    assert [state == "Queued" for state in stage.states("nlp/b", "nlp/c", "vision/a", "nlp/cpu")] == [0, 1, 0, 0]
    assert ready(stage.job("nlp/c"))[1] == "is queued: project nlp would exceed its limit of 2 gpu"
    assert stage.why("nlp/c") == "is queued: 1 of 1; project nlp is using 2 of its 2 gpu."
    stage.finish("nlp/a")
    assert stage.running("nlp/c") == 1


def test_a_release_on_another_node_frees_the_limit(pool):
    stage = pool(limited(gpu=1), nodes=2)
    stage.submit("a", node="n1")
    stage.submit("b", node="n2")
    stage.finish("a")
    assert stage.states("b") == ["n2"]


def test_a_job_that_exceeds_the_limit_on_its_own_is_unschedulable(pool):
    stage = pool(limited(gpu=2))
    stage.submit("big", 3)
    problem = "it needs 3 gpu, but project default is limited to 2 gpu"
    assert (ready(stage.job("big")), stage.why("big")) == (
        ("NoFit", f"is waiting for a node: {problem}"),
        f"is waiting for a node: {problem}",
    )


def test_changing_a_limit_stops_nothing_and_starts_what_it_allows(pool, fleet):
    stage = pool(limited(gpu=2))
    for name in "abc":
        stage.submit(name)
    fleet.apply("pool/local", {"queue": limited(gpu=1)})
    stage.finish("a", code=1)
    fleet.advance(10, step=2)
    assert stage.states(*"abc") == ["n1", "n1", "Queued"]
    fleet.apply("pool/local", {"queue": limited(gpu=3)})
    assert stage.states(*"abc") == ["n1"] * 3


@pytest.mark.parametrize("strategy", ["stopThenStart", "overlap"])
def test_an_update_cannot_grow_past_the_limit(pool, fleet, strategy):
    stage = pool(limited(gpu=2), nodes=2)
    stage.submit("other")
    stage.submit("web", migrationStrategy=strategy)
    stage.submit("web", 2, migrationStrategy=strategy)
    fleet.advance(2)
    status = stage.job("web").status
    assert (len(status.devices), status.phase) == (1, "running")
    assert status.deferred.message.endswith("project default would exceed its limit of 2 gpu")


def test_a_project_at_its_limit_can_be_drained(pool, fleet):
    stage = pool(limited(gpu=1), nodes=2)
    stage.submit("web")
    fleet.apply("drain/n1", {"node": "n1"})
    fleet.advance(3)
    assert stage.states("web") == ["n2"]


def test_a_reservation_counts_against_the_limit_and_its_jobs_count_once(pool):
    stage = pool(limited(gpu=2))
    stage.reserve("mine", 2, holder="inside")
    stage.reserve("more", 1)
    stage.submit("outside")
    stage.submit("inside", 2)
    assert stage.states("inside", "outside") == ["n1", "Queued"]
    assert ready(stage.get("reservation", "more")) == (
        "Queued",
        "is queued: project default would exceed its limit of 2 gpu",
    )
    stage.finish("inside")
    stage.delete("mine", "reservation")
    assert (stage.get("reservation", "more").status.phase, stage.states("outside")) == ("active", ["n1"])


def test_limits_apply_per_time_window(pool, fleet):
    stage = pool(limited(gpu=2), nodes=2)
    stage.submit("short", 2, seconds=100)
    stage.reserve("later", 2, start=rfc3339(fleet.clock.time + 1000), durationSeconds=100)
    stage.finish("short")
    stage.submit("endless")
    stage.submit("brief", seconds=100)
    assert stage.get("reservation", "later").status.phase == "booked"
    assert [stage.running(name) for name in ("endless", "brief")] == [0, 1]


def test_a_project_at_its_limit_launches_no_instance(pool, fleet):
    stage = pool(limited(vcpu=2), nodes=0, tiers=[FIXED, a_tier()])
    for name in ("a", "b", "other/a"):
        stage.submit(name, 0, requirements={"requiredCapacity": 2})
    assert (stage.states("a", "b", "other/a"), len(fleet.list("node"))) == (
        ["Provisioning", "Queued", "Provisioning"],
        2,
    )


def test_an_elastic_tier_launches_before_anything_is_nominated(pool, fleet):
    stage = pool(BACKFILL, nodes=0, tiers=[FIXED, a_tier(maxNodes=2)])
    for name in "abc":
        stage.submit(name, 0, requirements={"requiredCapacity": 2})
    assert ([len(stage.held(name)) for name in "abc"], len(fleet.list("node"))) == ([0, 0, 1], 2)


def test_projects_settle_at_their_weights(pool, fleet):
    stage = pool({"fairShare": True, "projects": {"b": {"weight": 3}}})
    stage.submit("a/sweep", count=10)
    stage.submit("b/sweep", count=10)
    assert stage.why("b/sweep").startswith("is queued: 1 of 16;")
    for _ in range(4):
        stage.finish("a/sweep")
    stage.finish("b/sweep")
    fleet.advance(1)
    projects = fleet.get("pool/local").status.queue.projects
    assert [(project.name, project.used["gpu"], project.share) for project in projects] == [
        ("a", 1, 0.25),
        ("b", 3, 0.25),
    ]


@pytest.mark.parametrize(("queue", "first"), [({}, "a/old"), ({"fairShare": True}, "b/young")])
def test_the_order_is_priority_then_share_then_age(pool, queue, first):
    stage = pool(queue, gpus=3)
    stage.submit("a/running", count=3)
    for name, priority in (("a/old", 0), ("b/young", 0), ("a/urgent", 1)):
        stage.submit(name, priority=priority)
    started = []
    for _ in range(2):
        stage.finish("a/running")
        started += [name for name in ("a/old", "b/young", "a/urgent") if stage.running(name) and name not in started]
    assert started == ["a/urgent", first]


@pytest.mark.parametrize(("later_seconds", "reason"), [(0, "NoFit"), (3600, "Queued")])
def test_a_job_that_is_queued_beyond_its_own_end_is_a_problem(fleet, later_seconds, reason):
    fleet.apply("pool/local", a_pool(queue=BACKFILL))
    fleet.join("n1", 1)
    end = int(fleet.clock.time) + 3 * 3600
    fleet.apply("bundle/first", a_bundle(endDateTime=rfc3339(end)))
    fleet.apply("bundle/second", a_bundle(endDateTime=rfc3339(end + later_seconds)))
    fleet.advance(2)
    assert fleet.condition("job/second/primary/web")[0] == reason
    assert ("second" in problems(fleet)[0]) == (reason == "NoFit")
    assert fleet.get("job/second/primary/web").status.queue.nomination.start == pytest.approx(end + 30)


def test_short_jobs_fill_the_gap_before_a_nomination(pool, fleet):
    stage = pool(BACKFILL, nodes=2)
    for node in ("n1", "n2"):
        stage.submit(f"on-{node}", 2, seconds=100, node=node)
    end = stage.job("on-n1").status.started_at + 100
    stage.submit("large", 4)
    nomination = stage.job("large").status.queue.nomination
    assert (stage.held("large"), nomination.start) == (["n1"], pytest.approx(end, abs=0.002))
    expected = rfc3339(math.ceil(nomination.start / 60) * 60)
    assert stage.why("large") == f"is queued: 1 of 1; 4 gpu on n1 are held for it; expected start by {expected}."
    jobs = {"long": (1, 200), "endless": (1, None), "short": (1, 20), "cpu": (0, None)}
    planned = stage.plan(**{name: a_gpu_bundle(*job, node="n1") for name, job in jobs.items()})
    for name, (gpus, seconds) in jobs.items():
        stage.submit(name, gpus, seconds=seconds, node="n1")
    assert stage.states(*jobs) == ["Queued", "Queued", "n1", "n1"]
    assert [job.node or job.outcome for job in planned] == ["queued", "queued", "n1", "n1"]
    assert [job.message for job in planned[:2]] == [ready(stage.job(name))[1][11:] for name in ("long", "endless")]
    with fleet.store.read() as tx:
        assert replay(tx, int(stage.job("short").status.decision), fleet.manager.fleet).equal
    stage.finish("short")
    stage.finish("on-n1")
    assert stage.states("large", "long") == ["n1", "Queued"]


def test_a_nomination_holds_a_counted_resource(pool, fleet):
    stage = pool(BACKFILL, nodes=0)
    stage.join("n1", sessions=8)
    for name, amount, seconds in (("running", 4, 100), ("large", 8, None), ("long", 2, 200), ("short", 2, 20)):
        stage.submit(name, 0, seconds=seconds, requirements={"requiredResources": {"sessions": amount}})
    assert stage.states("running", "large", "long", "short") == ["n1", "Queued", "Queued", "n1"]
    assert "8 sessions on n1 are held for it" in stage.why("large")
    with fleet.store.read() as tx:
        assert replay(tx, int(stage.job("short").status.decision), fleet.manager.fleet).equal
    stage.finish("short")
    stage.finish("running")
    assert stage.states("large", "long") == ["n1", "Queued"]


def test_a_project_limit_can_name_a_counted_resource(pool):
    stage = pool({"projects": {"default": {"limits": {"sessions": 3}}}}, nodes=0)
    stage.join("n1", sessions=8)
    for name in "ab":
        stage.submit(name, 0, requirements={"requiredResources": {"sessions": 2}})
    assert stage.states("a") == ["n1"]
    assert "would exceed its limit of 3 sessions" in ready(stage.job("b"))[1]


def test_a_plan_accounts_for_the_nominations_that_it_would_add(pool):
    stage = pool(BACKFILL)
    stage.submit("running", 2)
    planned = stage.plan(large=a_gpu_bundle(4), small=a_gpu_bundle(1), never=a_gpu_bundle(5))
    assert [job.outcome for job in planned] == ["queued", "queued", "unschedulable"]
    assert planned[0].message == "4 gpu on n1 are held for it"


@pytest.mark.parametrize(("queue", "state"), [({}, "Queued"), (BACKFILL, "n2")])
def test_backfill_empties_the_node_with_the_fewest_jobs_for_a_large_job(pool, queue, state):
    stage = pool(queue, nodes=2)
    stage.submit("a", node="n1", count=4)
    stage.submit("b", 2, node="n2", count=2)
    stage.submit("sweep", count=8)
    stage.submit("large", 4, priority=1000)
    if queue:
        assert stage.why("large").endswith("are held for it; start unknown: b/primary/j on n2 has no time limit.")
    for name in "bab":
        stage.finish(name)
    assert stage.states("large") == [state]


def test_a_nominee_takes_other_capacity_that_fits_sooner(pool):
    stage = pool(BACKFILL, nodes=2)
    stage.submit("a", 2, seconds=100, node="n1")
    stage.submit("b", 4, seconds=500)
    stage.submit("large", 4)
    stage.submit("small", node="n1")
    stage.finish("b")
    assert stage.states("large", "small") == ["n2", "n1"]


def test_only_a_higher_priority_displaces_a_nomination(pool):
    stage = pool({"backfill": True, "fairShare": True})
    stage.submit("a/running", 2)
    stage.submit("a/large", 4)
    stage.submit("b/large", 4)
    stage.submit("b/small")
    assert (stage.held("a/large"), stage.held("b/large"), stage.states("b/small")) == (["n1"], [], ["Queued"])
    stage.submit("b/urgent", 4, priority=1)
    assert (stage.held("a/large"), stage.held("b/urgent")) == ([], ["n1"])
    stage.delete("b/urgent")
    assert stage.held("b/large") == ["n1"]


def test_a_nomination_leaves_a_cordoned_node_and_frees_nothing_else(pool, fleet):
    stage = pool(BACKFILL, nodes=2)
    stage.submit("a", 2, seconds=100, node="n1")
    stage.submit("b", 2, seconds=200, node="n2")
    stage.submit("large", 4)
    fleet.apply("node/n1", {"cordoned": True})
    assert stage.held("large") == ["n2"]


def test_deleting_a_nominee_frees_its_capacity(pool):
    stage = pool(BACKFILL)
    for name, gpus in (("running", 2), ("large", 4), ("small", 1)):
        stage.submit(name, gpus)
    stage.delete("large")
    assert stage.states("small") == ["n1"]


def test_nominations_are_limited_to_one_per_shape_and_go_in_queue_order(pool, monkeypatch):
    monkeypatch.setattr(turn, "MAX_NOMINATIONS", 2)
    stage = pool(BACKFILL, nodes=3)
    stage.submit("running", 4, count=3)
    for name, gpus in (("a", 4), ("same", 4), ("b", 3), ("c", 2)):
        stage.submit(name, gpus)
    assert [bool(stage.held(name)) for name in ("a", "same", "b", "c")] == [True, False, True, False]
    stage.delete("b")
    assert [bool(stage.held(name)) for name in ("a", "same", "c")] == [True, False, True]


def test_a_restart_keeps_its_place_inside_a_nomination(pool, fleet):
    stage = pool(BACKFILL)
    stage.submit("web")
    stage.submit("large", 4)
    stage.finish("web", code=1)
    fleet.advance(10, step=2)
    assert stage.states("web", "large") == ["n1", "Queued"]


def test_a_large_job_is_not_starved_by_its_own_projects_limit(pool):
    stage = pool({**BACKFILL, **limited(gpu=2)})
    stage.submit("sweep", count=6)
    stage.submit("large", 2, priority=1)
    for _ in range(2):
        stage.finish("sweep")
    assert (stage.states("large"), stage.running("sweep")) == (["n1"], 0)


def test_short_jobs_fill_the_gap_before_a_nomination_at_the_limit(pool, fleet):
    stage = pool({**BACKFILL, **limited(gpu=4)}, nodes=2)
    stage.submit("first", seconds=100)
    stage.submit("second", seconds=500)
    end = stage.job("first").status.started_at + 100
    stage.submit("large", 3, seconds=60)
    nomination = stage.job("large").status.queue.nomination
    assert (nomination.nodes, nomination.start) == ((), pytest.approx(end, abs=0.002))
    expected = rfc3339(math.ceil(nomination.start / 60) * 60)
    assert stage.why("large").endswith(f"is using 2 of its 4 gpu; expected to be within the limit by {expected}.")
    for name, seconds in (("long", 200), ("endless", None), ("short", 20)):
        stage.submit(name, seconds=seconds)
    assert [stage.running(name) for name in ("long", "endless", "short")] == [0, 0, 1]
    stage.finish("short")
    stage.finish("first")
    assert [stage.running(name) for name in ("large", "long", "endless")] == [1, 0, 0]


def test_nothing_is_backfilled_at_the_limit_behind_a_job_without_a_time_limit(pool):
    stage = pool({**BACKFILL, **limited(gpu=4)}, nodes=2)
    stage.submit("endless")
    stage.submit("first", seconds=100)
    stage.submit("large", 4)
    stage.submit("short", seconds=20)
    assert (stage.job("large").status.queue.nomination.start, stage.running("short")) == (None, 0)


@pytest.mark.parametrize(("name", "shown"), [("large", "large/primary/j (queued)"), ("nlp/large", "another project")])
def test_why_names_the_job_that_a_node_is_held_for(pool, fleet, name, shown):
    stage = pool(BACKFILL)
    stage.submit("running", 2, seconds=100)
    stage.submit(name, 4)
    stage.submit("long", seconds=200)
    report = str(fleet.why_of(stage.job("long")))
    assert "capacity is held for " in report
    assert shown in report


def test_a_reservation_collects_capacity_and_respects_nominations(pool):
    stage = pool(BACKFILL)
    stage.submit("sweep", count=2)
    stage.reserve("large", 4, durationSeconds=3600)
    stage.reserve("small", 1)
    stage.submit("late")
    assert ready(stage.get("reservation", "large")) == ("Queued", "is queued: 4 gpu on n1 are held for it")
    for _ in range(2):
        stage.finish("sweep")
    phases = [stage.get("reservation", name).status.phase for name in ("large", "small")]
    assert (phases, stage.states("late")) == (["active", "pending"], ["Queued"])


def test_a_restarted_server_has_the_same_order_and_nominations(pool, fleet):
    stage = pool({"backfill": True, "fairShare": True})
    stage.submit("a/running", 2)
    stage.submit("a/large", 4)
    stage.submit("b/sweep", count=12)

    def state() -> list:
        jobs = sorted(fleet.list("job"), key=lambda job: job.uid)
        backlog = fleet.manager.fleet.backlog("local")
        return [(backlog.position(job.uid, fleet.clock.time), job.status.queue, job.status.node) for job in jobs]

    before = state()
    fleet.restart_server()
    fleet.advance(3)
    assert state() == before
    stage.finish("a/running")
    assert stage.states("a/large") == ["n1"]


def test_a_gang_is_one_entry_with_one_nomination_for_all_its_members(pool, fleet):
    stage = pool({**BACKFILL, "projects": {"default": {"limits": {"gpu": 12}}}}, nodes=3)
    for node, seconds in (("n1", 100), ("n2", 200)):
        stage.submit(f"other/{node}", 2, seconds=seconds, node=node)
    gangs = {"pair": (4, 2), "over": (2, 7), "never": (3, 4)}
    planned = stage.plan(**{name: a_gpu_bundle(gpus, gang=True, count=size) for name, (gpus, size) in gangs.items()})
    for name, (gpus, size) in gangs.items():
        stage.submit(name, gpus, gang=True, count=size)
    assert [job.outcome for job in planned] == ["queued"] * 2 + ["unschedulable"] * 11
    assert (stage.states(*gangs), sorted(stage.held("pair"))) == (["Queued", "NoFit", "NoFit"], ["n1", "n3"])
    assert ready(stage.job("pair"))[1] == f"is queued: {planned[0].message}"
    assert [name for name in problems(fleet)[0] if name.startswith("pair")] == []
    assert "pair" not in problems(fleet)[1]
    stage.submit("other/small", 4)
    stage.finish("other/n1")
    assert [job.status.node for job in stage.jobs("pair")] in (["n1", "n3"], ["n3", "n1"]), stage.jobs("pair")[0].status
    assert stage.states("other/small") == ["Queued"]


def test_a_cron_run_keeps_its_place_while_the_job_reports_an_earlier_failure(pool, fleet):
    stage = pool(BACKFILL)
    stage.submit("running", 2)
    stage.submit("nightly", 4, schedule={"cron": "* * * * *", "startWithinSeconds": 60})
    fleet.wait(lambda: stage.job("nightly").status.schedule.problem and stage.held("nightly"), 200)
    stage.submit("small")
    assert stage.states("small") == ["Queued"]
    stage.finish("running")
    assert stage.running("nightly") == 1


def test_slots_yield_to_a_nomination_only_on_its_node(pool, fleet):
    stage = pool(BACKFILL, nodes=2, gpus=2)
    fleet.hold_tasks()
    stage.submit("sweep", tasks=100_000)
    stage.submit("large", 2)
    for index in range(4):
        fleet.finish(index)
    assert (stage.states("large"), stage.held("sweep")) == (["n1"], [])
    assert [len(agent.slots) for agent in fleet.agents.values()] == [0, 2]
    assert len(fleet.agents["n2"].starts) == 1


def test_arrays_share_freed_capacity_by_weight(pool, fleet):
    stage = pool({"fairShare": True, "projects": {"b": {"weight": 3}}}, gpus=8)
    fleet.hold_tasks()
    stage.submit("running", 8)
    for name in ("a/sweep", "b/sweep"):
        stage.submit(name, tasks=100)
    stage.finish("running")
    fleet.advance(2)
    assert [stage.job(name).status.tasks.slots for name in ("a/sweep", "b/sweep")] == [2, 6]


def test_a_limited_token_sees_only_its_own_projects_share(pool, fleet):
    stage = pool({})
    for name in ("a/job", "b/job"):
        stage.submit(name)
    fleet.advance(1)
    visible = redact(to_wire(fleet.get("pool/local")), Caller("ana", "operator", frozenset({"b"})))
    assert [project["name"] for project in visible["status"]["queue"]["projects"]] == ["b"]


def test_a_job_that_never_fits_says_so_while_the_pool_is_busy(pool):
    stage = pool({})
    for name, gpus in (("running", 4), ("queued", 4), ("blue/never", 5)):
        stage.submit(name, gpus)
    never = "it would not fit even if the pool were empty"
    assert [never in stage.fleet.why_of(stage.job(name)).headline for name in ("queued", "blue/never")] == [False, True]


def test_why_of_a_pool_suggests_a_command_in_the_pending_jobs_project(pool, fleet):
    pool({}).submit("blue/never", 5)
    assert fleet.why("pool/local").steps == ("rmctl -n blue why job/never/primary/j",)


def test_the_position_is_the_order_in_which_jobs_start_after_one_has_lost_its_nomination(pool) -> None:
    stage = pool(BACKFILL)
    for name, seconds in (("first", 50), ("q1", 100), ("q2", 200), ("q3", 300)):
        stage.submit(name, 4, seconds=seconds, gang=True)
    stage.submit("q1", 4, seconds=150, gang=True, env={"CHANGED": "1"})
    shown = sorted(("q1", "q2", "q3"), key=lambda name: stage.why(name).removeprefix("is queued: "))
    ran = ["first"]
    for _ in shown:
        stage.finish(ran[-1])
        ran += [name for name in shown if stage.running(name)]
    assert ran[1:] == shown


@pytest.mark.parametrize("queue", [None, {"fairShare": True}])
def test_why_suggests_backfill_once_a_job_has_been_overtaken(pool, queue) -> None:
    def suggestions(name: str) -> list[str]:
        sections = stage.fleet.why_of(stage.job(name)).sections
        return [str(row) for section in sections for row in section.rows if "queue.backfill" in str(row)]

    stage = pool(queue)
    stage.submit("first", 2)
    stage.submit("large", 4, priority=1000)
    stage.submit("too-large", 8, priority=1000)
    assert suggestions("large") == []
    stage.submit("later", 1, priority=-1000)
    assert (len(suggestions("large")), suggestions("too-large")) == (1, [])


@pytest.mark.parametrize("shape", [{}, {"gang": True, "count": 2}], ids=["plain", "gang"])
@pytest.mark.parametrize("gpus", [1, 5])
def test_a_cordon_alone_does_not_mean_that_a_job_never_fits(pool, fleet, gpus, shape):
    stage = pool({})
    fleet.apply("node/n1", {"cordoned": True})
    stage.submit("a", gpus, **shape)
    headline = fleet.why_of(stage.jobs("a")[0]).headline
    assert "cordoned" in headline
    assert ("even if the pool were empty" in headline) == (gpus == 5)
