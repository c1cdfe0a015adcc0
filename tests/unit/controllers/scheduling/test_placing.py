"""Building the placement request for a job, and the placement policy for a pool."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.kinds.job.core.conversions import placement_request
from rmctl.controllers.kinds.job.core.view import JobView
from rmctl.controllers.scheduling.placement_requests import SiblingSpec, policy_of, request_for
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING
from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.placement import LEXICOGRAPHIC, Amounts, FleetView, Forbid, NodeView, Request, Spare
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.kinds.job_entry import WHOLE_GPU
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.names import Ref
from rmctl.resources.selectors import Expression, Selector
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.job_stage import JobStage, a_job

COMMAND = {"rmctl/driver.process": "*"}
PROCESS_DRIVER_LABELS = {"rmctl/driver.process": ("1", "system")}


def request_of(siblings: list[SiblingSpec] | None = None, fleet: FleetView | None = None, **spec: Any) -> Request:
    job = a_job(**spec)
    return request_for(job.ref, job.spec, siblings or [], fleet or FleetView())


def sibling(name: str, **spec: Any) -> SiblingSpec:
    _, role, job = name.split(".")
    resource = a_job(name=name, **{"role": role, "index": int(role == "backup"), "jobName": job, **spec})
    return SiblingSpec(resource.ref, resource.spec)


def a_fleet(**owners: str) -> FleetView:
    """Nodes a and b in zones za and zb. Each keyword allocates a job on a node: `ch_primary_web="a"`."""
    env = JobStage()
    for name in ("a", "b"):
        env.node(name, zone=f"z{name}")
    for owner, node in owners.items():
        env.sibling(owner.replace("_", "."), on=node)
    return env.fleet


@pytest.mark.req("F67", "F68", "F69", "F70")
def test_requirements_become_amounts_labels_and_ports() -> None:
    needs = {
        "requiredCapacity": 1.5,
        "requiredCores": 2,
        "requiredMemoryMiB": 64,
        "requiredCapabilities": ["nvenc"],
        "requiredHostPorts": ["8101/tcp"],
    }
    request = request_of(requirements=needs)
    assert request.amounts == request.room == Amounts(1500, 2, 64)
    assert (request.labels, request.ports) == ({"rmctl/cap.nvenc": "*", **COMMAND}, ("8101/tcp",))
    assert (request.owner, request.pool, request.role) == ("default/ch.primary.web", "local", "primary")


@pytest.mark.req("F82", "F95")
def test_the_images_of_a_job_are_compared_by_their_short_references() -> None:
    assert request_of(images=["docker.io/library/nginx", "nginx:1.27"]).images == {"nginx:latest", "nginx:1.27"}


def test_first_job_of_a_group_requests_capacity_for_all_members() -> None:
    needs = {"requiredCapacity": 2, "requiredHostPorts": ["1/tcp"], "requiredCapabilities": ["gpu"]}
    siblings = [
        sibling("ch.primary.log", requirements=needs, exclusive=True),
        sibling("ch.backup.log"),
        sibling("ch.primary.other"),
    ]
    request = request_of(siblings, coLocateWith=["log"])
    assert (request.amounts, request.room) == (Amounts(1000), Amounts(3000))
    assert (request.group_ports, request.labels) == (("1/tcp",), {"rmctl/cap.gpu": "*", **COMMAND})
    assert (request.together, request.exclusive) == ({"default/ch.primary.log"}, True)


def test_later_job_of_a_group_requests_only_its_own_capacity() -> None:
    siblings = [sibling("ch.primary.log", requirements={"requiredCapacity": 2})]
    request = request_of(siblings, a_fleet(ch_primary_log="a"), coLocateWith=["log"])
    assert (request.room, request.group_ports) == (Amounts(1000), ())


@pytest.mark.req("F81")
def test_affinity_rules_apply_within_one_replica() -> None:
    request = request_of([sibling("ch.backup.log"), sibling("ch.primary.log")], separateFrom=["log"])
    assert request.separate == {"default/ch.primary.log"}
    assert request.peers == {"default/ch.primary.log"}


@pytest.mark.req("F107", "F108", "F113", "F115")
@pytest.mark.parametrize(
    ("flags", "forbid"),
    [
        ({}, Forbid(nodes=frozenset({"a", "b"}))),
        ({"sameNode": "allow"}, Forbid()),
        ({"sameNode": "forbid"}, Forbid(nodes=frozenset({"a", "b"}))),
        (
            {"sameNode": "allow", "sameAz": "forbid"},
            Forbid(zones=frozenset({"za", "zb"}), zone_clouds=frozenset({"local-servers"})),
        ),
        ({"sameNode": "allow", "sameCloud": "forbid"}, Forbid(clouds=frozenset({"local-servers"}))),
    ],
)
def test_backup_avoids_every_node_of_the_primary(flags: dict[str, str], forbid: Forbid) -> None:
    siblings = [sibling("ch.primary.web"), sibling("ch.primary.log")]
    fleet = a_fleet(ch_primary_web="a", ch_primary_log="b")
    assert request_of(siblings, fleet, role="backup", index=1, forbid=flags).forbid == forbid
    assert request_of(siblings, fleet).forbid == Forbid()


@pytest.mark.req("F89", "F90", "F93")
@pytest.mark.parametrize(("fields", "rule"), [({}, "soft"), ({"sameAz": "hard"}, "hard"), ({"sameAz": "off"}, "off")])
def test_the_zone_rule_is_passed_on(fields: dict[str, str], rule: str) -> None:
    assert request_of(**fields).same_zone == rule


@pytest.mark.req("F118", "F120", "F127", "F150", "FA13", "F414")
@pytest.mark.parametrize(
    ("ran", "launch", "policy", "preference"),
    [
        (False, "avoidSpare", "preferSpare", "avoid"),
        (False, "allowSpare", "avoidSpare", "any"),
        (True, "allowSpare", "avoidSpare", "avoid"),
        (True, "avoidSpare", "preferSpare", "prefer"),
    ],
)
def test_launch_policy_applies_until_the_job_has_run_once(ran: bool, launch: str, policy: str, preference: str) -> None:
    job = a_job(onLaunch=launch, requirements={"onRuntimeFailure": policy})
    assert request_for(job.ref, job.spec, [], FleetView(), ever_ran=ran).spare == preference


@pytest.mark.req("F121")
def test_an_override_of_reservations_is_passed_on() -> None:
    assert (request_of(overrideReservation=True).override_reservation, request_of().override_reservation) == (
        True,
        False,
    )


@pytest.mark.req("F151", "F157", "FA15")
def test_request_of_a_failed_job_excludes_its_node_with_a_second_chance() -> None:
    status = JobStatus(
        excluded_node="a", excluded_cause="failed", excluded_reason="recovering from this node", ever_ran=True
    )
    request = placement_request(a_job(), status, JobView(), FleetView(), {"b": "b does not have enough free vcpu"})
    assert request.excluded == {"a": "recovering from this node", "b": "b does not have enough free vcpu"}
    assert request.second_chance == {"a"}


@pytest.mark.req("FA14")
def test_request_of_a_rejected_job_excludes_the_node_without_a_second_chance() -> None:
    status = JobStatus(excluded_node="a", excluded_cause="refused", excluded_reason="rejected the start: no capacity")
    assert placement_request(a_job(), status, JobView(), FleetView()).second_chance == frozenset()


def test_fleet_view_can_temporarily_hide_allocations() -> None:
    fleet = a_fleet(ch_primary_web="a")
    with fleet.without(["ch.primary.web.1.1"]) as less:
        assert less.nodes_of("default/ch.primary.web") == ()
    assert fleet.nodes_of("default/ch.primary.web") == ("a",)
    with fleet.without([]) as same:
        assert same is fleet


def test_a_pool_becomes_a_policy_tier_by_tier() -> None:
    cloud = {
        "name": "spot",
        "kind": "aws",
        "scaleOut": "elastic",
        "machine": {"image": "ami-1"},
        "packingStrategy": "spread",
        "maxNodes": 3,
        "candidateInstanceTypes": [{"instanceType": "m", "totalCapacity": 2.5, "totalCores": 2, "capabilities": ["x"]}],
    }
    fixed = {"name": "local", "kind": "local-servers", "scaleOut": "fixed"}
    policy = policy_of(PoolSpec.model_validate(a_pool(tiers=[fixed, cloud])))
    assert [(t.name, t.kind, t.packing, t.elastic, t.max_nodes) for t in policy.tiers] == [
        ("local", "local-servers", "binpack", False, None),
        ("spot", "aws", "spread", True, 3),
    ]
    shape = policy.tiers[1].shapes[0]
    assert (shape.capacity, dict(shape.labels)) == (
        Amounts(2500, 2, 0),
        {
            "rmctl/cap.x": "1",
            "rmctl/driver.process": "1",
            "rmctl/driver.edge": "1",
        },
    )
    assert policy.ranking.top_n == 1


@pytest.mark.parametrize(
    ("ranking", "names"),
    [
        ("weighted", ("packing+topology+spread",)),
        ({"levels": [["booted"], {"binpack": 2}], "topN": 3}, ("booted", "packing")),
    ],
)
def test_policy_uses_the_pools_ranking(ranking: Any, names: tuple[str, ...]) -> None:
    assert policy_of(PoolSpec.model_validate(a_pool(ranking=ranking))).ranking.names == names


@pytest.mark.parametrize(
    ("levels", "names"),
    [
        ([["booted", "heat"], ["packing"]], ("booted", "packing")),
        ([{"heat": 1}, {"packing": 1}], ("packing",)),
        ([["heat"]], LEXICOGRAPHIC.names),
    ],
)
def test_ranking_ignores_the_criteria_of_a_removed_plugin(levels: Any, names: tuple[str, ...]) -> None:
    pool = PoolSpec.model_validate(a_pool(ranking={"levels": levels}))
    assert (policy_of(pool).ranking.names, DEFAULT_SCHEDULING.unknown_criteria(pool)) == (names, ("heat",))


@pytest.mark.req("F205", "F210")
def test_a_model_restricts_a_whole_gpu_too() -> None:
    needs = {"requiredGpuModel": "H100", "requiredCapabilities": [WHOLE_GPU]}
    (ask,) = request_of(requirements=needs).devices
    assert (ask.kind, ask.count, ask.selector) == ("gpu", 1, Selector((Expression("gpuModel", "In", ("H100",)),)))


@pytest.mark.req("F104")
def test_backup_does_not_overflow_into_another_pool() -> None:
    env = JobStage(a_job(role="backup", index=1, pool="far")).node("node-a")
    env.fleet.put_node(
        NodeView(name="node-f", pool="far", tier="local", capacity=Amounts(500, 1), labels=PROCESS_DRIVER_LABELS)
    )
    env.run()
    assert env.condition_tuple("Unschedulable") == ("True", "NoFit", "no node fits: 1 node has 0.5 vCPU free, 1 needed")


@pytest.mark.req("F119")
def test_launch_uses_a_spare_only_if_no_other_node_fits() -> None:
    env = JobStage(a_job()).node("spare", spare=Spare()).node("zz-ordinary")
    env.run()
    assert env.job.status.node == "zz-ordinary"
    env = JobStage(a_job(requirements={"requiredCapacity": 2})).node("spare", spare=Spare()).node("zz-ordinary", vcpu=1)
    env.run()
    assert env.job.status.node == "spare"


RESERVED = Spare(("live",), exclusive=True)


@pytest.mark.req("F221")
def test_a_spare_reserved_for_a_template_is_its_first_choice_and_open_to_others() -> None:
    meant = Spare(("live",))
    env = JobStage(a_job(template="live", onLaunch="allowSpare")).node("any", spare=Spare()).node("meant", spare=meant)
    env.run()
    assert env.job.status.node == "meant"
    env = JobStage(a_job(template="vod")).node("meant", spare=meant)
    env.run()
    assert env.job.status.node == "meant"


@pytest.mark.req("F122", "F222")
@pytest.mark.parametrize(("template", "node"), [("live", "spare"), ("vod", None), (None, None)])
def test_exclusive_spare_accepts_only_jobs_of_its_template(template: str | None, node: str | None) -> None:
    env = JobStage(a_job(**({"template": template} if template else {}))).node("spare", spare=RESERVED)
    env.run()
    assert env.job.status.node == node


@pytest.mark.req("F123", "F222")
def test_the_override_lifts_the_reservation_and_nothing_else() -> None:
    """The other filters still apply, and a launch still prefers a regular node."""
    env = JobStage(a_job(overrideReservation=True)).node("spare", spare=RESERVED)
    env.run()
    assert env.job.status.node == "spare"
    env = JobStage(a_job(overrideReservation=True)).node("spare", spare=RESERVED).node("zz-ordinary")
    env.run()
    assert env.job.status.node == "zz-ordinary"
    env = JobStage(a_job(overrideReservation=True, requirements={"requiredCapacity": 5})).node("spare", spare=RESERVED)
    env.run()
    assert env.job.status.node is None


@pytest.mark.req("FA18")
def test_one_exclusive_member_makes_the_whole_group_exclusive() -> None:
    """The other members need not set `exclusive`, and may differ in `singleUse`."""
    entries = [
        a_job_entry("web", exclusive=True, singleUse=True, coLocateWith=["log"]),
        a_job_entry("log"),
    ]
    jobs = expand("ch", BundleSpec.model_validate(a_bundle(*entries)), {})
    refs = {job.key.job: SiblingSpec(Ref("job", job.key.wire, "default"), job.spec) for job in jobs}
    for name, other in (("web", "log"), ("log", "web")):
        assert request_for(refs[name].ref, refs[name].spec, [refs[other]], FleetView()).exclusive
    assert [job.spec.single_use for job in jobs] == [True, False]


@pytest.mark.req("P56")
def test_every_job_requires_its_driver() -> None:
    assert request_of().labels == COMMAND
    container = {"rmctl/driver.container": "*"}
    assert request_of(command=None, image="registry/encoder:1").labels == container
    both = [sibling("ch.primary.b", image="registry/encoder:1")]
    assert request_of(both, coLocateWith=["b"]).labels == COMMAND | container


@pytest.mark.req("P57")
def test_node_without_a_container_engine_is_rejected_with_a_hint() -> None:
    env = JobStage(a_job(image="registry/encoder:1")).node("node-a")
    env.run()
    message = "no node can run containers (1 node): install Docker or Podman on a node and enable its socket"
    assert env.condition_tuple("Unschedulable") == ("True", "NoFit", message)
    env.node("node-b", labels={"rmctl/driver.container": ("27", "system")})
    env.now += 60
    env.run()
    assert env.job.status.node == "node-b"
