"""Bundle replicas that share a failure domain, and bundle deletion."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.kinds.bundle.view import Domain
from rmctl.controllers.runtime.decision import Delete
from rmctl.controllers.workloads.expansion.bundle_jobs import JOBS_FINALIZER
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import NOW, BundleStage


def domain(node: str, zone: str = "", cloud: str = "local-servers", *, durable: bool = True) -> Domain:
    return Domain(node, zone, cloud, durable)


ALL = {"sameNode": "forbid", "sameAz": "forbid", "sameCloud": "forbid"}


@pytest.mark.req("F110", "F111", "FA51", "FA52", "F383")
@pytest.mark.parametrize(
    ("policy", "primary", "backup", "reasons"),
    [
        ({"sameNode": "forbid"}, domain("a", "z"), domain("a", "z"), "SameNode"),
        ({"sameAz": "forbid"}, domain("a", "z"), domain("b", "z"), "SameAz"),
        (ALL, domain("a", "z"), domain("a", "z"), "SameNode SameAz SameCloud"),
        ({"sameAz": "forbid"}, domain("a"), domain("b"), "ZoneUnknown"),
        ({"sameAz": "forbid"}, domain("a", "z"), domain("b"), "ZoneUnknown"),
        ({"sameAz": "forbid"}, domain("a"), domain("b", "z", "aws"), None),
        ({"sameNode": "allow"}, domain("a", "z"), domain("a", "z"), None),
        ({}, domain("a", "z"), domain("a", "z"), "SameNode"),
        ({}, domain("a", durable=False), domain("b", durable=False), "InterruptiblePrimary"),
        ({}, domain("a", durable=False), domain("b"), None),
    ],
)  # fmt: skip
def test_replicas_that_violate_the_resilience_policy_are_reported(
    policy: dict[str, str], primary: Domain, backup: Domain, reasons: str | None
) -> None:
    stage = BundleStage.of(resiliencePolicy=policy)
    stage.run()
    stage.domains = {primary.node: primary, backup.node: backup}
    stage.job("ch.primary.web", node=primary.node).job("ch.backup.web", node=backup.node)
    decision = stage.run()
    degraded = stage.condition_tuple("ResilienceDegraded")
    reported = None if degraded is None else " ".join(part.partition(":")[0] for part in degraded[2].split("; "))
    assert reported == reasons
    assert [e.type for e in decision.events] == ([] if reasons is None else ["ResilienceDegraded"])
    assert stage.run().events == ()


@pytest.mark.parametrize(
    ("entries", "advice"),
    [
        ([a_job_entry("batch", runToCompletion=True)], ""),
        (
            [a_job_entry("batch", runToCompletion=True), a_job_entry("web")],
            ". If the pool has another node, run `rmctl migrate ch/backup/web`",
        ),
    ],
)
def test_only_a_job_that_can_move_is_suggested_for_a_migration(entries, advice) -> None:
    stage = BundleStage.of(*entries, resiliencePolicy={"sameNode": "forbid"})
    stage.run()
    stage.domains = {"a": domain("a")}
    stage.all(node="a").run()
    assert stage.condition_tuple("ResilienceDegraded")[2] == f"SameNode: both replicas share node a{advice}"


@pytest.mark.parametrize(
    ("rule", "is_multi_cloud", "advice"),
    [
        ("sameAz", False, "If the pool has a node in another zone, run `rmctl migrate ch/backup/web`"),
        ("sameCloud", True, "If the pool has a node in another cloud, run `rmctl migrate ch/backup/web`"),
        ("sameCloud", False, "Set resiliencePolicy.pool to a pool in another cloud, or sameCloud to allow"),
    ],
)
def test_the_advice_separates_the_domain_that_is_shared(rule: str, is_multi_cloud: bool, advice: str) -> None:
    stage = BundleStage.of(resiliencePolicy={rule: "forbid"})
    stage.run()
    stage.domains = {"a": domain("a", "z"), "b": domain("b", "z")}
    if is_multi_cloud:
        stage.domains["b"] = stage.domains["b"]._replace(pool_spans_clouds=True)
    stage.job("ch.primary.web", node="a").job("ch.backup.web", node="b").run()
    assert stage.condition_tuple("ResilienceDegraded")[2].partition(". ")[2] == advice


def test_a_job_whose_volume_has_no_data_yet_is_not_suggested_for_a_migration() -> None:
    entry = a_job_entry("db", image="db", container={"volumes": {"/data": "data"}})
    stage = BundleStage.of(entry, volumes=[{"name": "data"}], resiliencePolicy={"sameNode": "forbid"})
    stage.run()
    stage.domains = {"a": domain("a")}
    stage.all("starting", (False, "Starting"), node="a").run()
    assert stage.condition_tuple("ResilienceDegraded")[2] == "SameNode: both replicas share node a"


@pytest.mark.req("FA12", "S12")
def test_resilience_degraded_clears_once_the_replicas_are_separated() -> None:
    stage = BundleStage.of(resiliencePolicy={"sameNode": "forbid"})
    stage.run()
    stage.domains = {"a": domain("a"), "b": domain("b")}
    stage.all(node="a").run()
    assert stage.condition_tuple("ResilienceDegraded") == (
        "True",
        "SameNode",
        "SameNode: both replicas share node a. If the pool has another node, run `rmctl migrate ch/backup/web`",
    )
    stage.job("ch.backup.web", node="b").run()
    assert stage.condition_tuple("ResilienceDegraded") == ("False", "Compliant", "both replicas comply with the policy")


def test_a_backup_that_is_not_running_is_reported_after_a_placement_attempt() -> None:
    stage = BundleStage.of(resiliencePolicy={})
    stage.run()
    stage.domains = {"a": domain("a")}
    stage.job("ch.primary.web", node="a").run()
    assert stage.condition_tuple("ResilienceDegraded") is None
    stage.job("ch.backup.web", "pending", (False, "NoFit"), plans=1).run()
    assert stage.condition_tuple("ResilienceDegraded") == ("True", "BackupNotRunning", "BackupNotRunning: web")


@pytest.mark.req("F57", "T13", "F378")
def test_deletion_deletes_every_job_and_waits_until_all_are_gone() -> None:
    stage = BundleStage.of(a_job_entry("a"), a_job_entry("b")).up()
    stage.bundle = replace(stage.bundle, deletion_timestamp=NOW)
    decision = stage.run()
    assert [type(c) for c in decision.children] == [Delete, Delete]
    assert stage.condition_tuple() == ("False", "Deleting", "is being deleted: 2 jobs left to stop")
    assert stage.bundle.status.state == "deleting"
    assert (stage.run().children, stage.bundle.finalizers) == ((), (JOBS_FINALIZER,))
    stage.jobs.clear()
    decision = stage.run()
    assert (stage.bundle.finalizers, [e.type for e in decision.events]) == ((), ["BundleDeleted"])


@pytest.mark.req("FA48")
def test_a_cancelled_deletion_waits_for_terminating_jobs_and_recreates_them() -> None:
    stage = BundleStage.of().up()
    stage.bundle = replace(stage.bundle, deletion_timestamp=NOW)
    stage.run()
    stage.bundle = replace(stage.bundle, deletion_timestamp=None)
    stage.change(priority=1)
    assert stage.run().children == ()
    stage.jobs.clear()
    assert stage.written(stage.run()) == ["ch.primary.web"]
