"""Bundle replicas that share a failure domain, and bundle deletion."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.expansion import JOBS_FINALIZER
from rmctl.controllers.kinds.bundle.view import Domain
from rmctl.controllers.runtime.decision import Delete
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
        ({}, domain("a", "z"), domain("a", "z"), None),
        ({}, domain("a", durable=False), domain("b", durable=False), "InterruptiblePrimary"),
        ({}, domain("a", durable=False), domain("b"), None),
    ],
)  # fmt: skip
def test_replicas_that_violate_the_resilience_policy_are_reported(
    policy: dict[str, str], primary: Domain, backup: Domain, reasons: str | None
) -> None:
    on = BundleStage.of(resiliencePolicy=policy)
    on.run()
    on.domains = {primary.node: primary, backup.node: backup}
    on.job("ch.primary.web", node=primary.node).job("ch.backup.web", node=backup.node)
    decision = on.run()
    degraded = on.said("ResilienceDegraded")
    reported = None if degraded is None else " ".join(part.partition(":")[0] for part in degraded[2].split("; "))
    assert reported == reasons
    assert [e.type for e in decision.events] == ([] if reasons is None else ["ResilienceDegraded"])
    assert on.run().events == ()


@pytest.mark.req("FA12", "S12")
def test_resilience_degraded_clears_once_the_replicas_are_separated() -> None:
    on = BundleStage.of(resiliencePolicy={"sameNode": "forbid"})
    on.run()
    on.domains = {"a": domain("a"), "b": domain("b")}
    on.all(node="a").run()
    assert on.said("ResilienceDegraded") == (
        "True",
        "SameNode",
        "SameNode: both copies are in node a. `rmctl migrate ch/backup/web` looks for a better place",
    )
    on.job("ch.backup.web", node="b").run()
    assert on.said("ResilienceDegraded") == ("False", "Compliant", "both copies comply with the policy")


def test_a_backup_that_is_not_running_is_reported_after_a_placement_attempt() -> None:
    on = BundleStage.of(resiliencePolicy={})
    on.run()
    on.domains = {"a": domain("a")}
    on.job("ch.primary.web", node="a").run()
    assert on.said("ResilienceDegraded") is None
    on.job("ch.backup.web", "pending", (False, "NoFit"), plans=1).run()
    assert on.said("ResilienceDegraded") == ("True", "BackupNotRunning", "BackupNotRunning: web")


@pytest.mark.req("F57", "T13", "F378")
def test_deletion_deletes_every_job_and_waits_until_all_are_gone() -> None:
    on = BundleStage.of(a_job_entry("a"), a_job_entry("b")).up()
    on.bundle = replace(on.bundle, deletion_timestamp=NOW)
    decision = on.run()
    assert [type(c) for c in decision.children] == [Delete, Delete]
    assert on.said() == ("False", "Deleting", "is being deleted: 2 jobs left to stop")
    assert on.bundle.status.state == "deleting"
    assert (on.run().children, on.bundle.finalizers) == ((), (JOBS_FINALIZER,))
    on.jobs.clear()
    decision = on.run()
    assert (on.bundle.finalizers, [e.type for e in decision.events]) == ((), ["BundleDeleted"])


@pytest.mark.req("FA48")
def test_a_cancelled_deletion_waits_for_terminating_jobs_and_recreates_them() -> None:
    on = BundleStage.of().up()
    on.bundle = replace(on.bundle, deletion_timestamp=NOW)
    on.run()
    on.bundle = replace(on.bundle, deletion_timestamp=None)
    on.change(priority=1)
    assert on.run().children == ()
    on.jobs.clear()
    assert on.written(on.run()) == ["ch.primary.web"]
