"""How the API reports job disruptions: drain previews, plans, rejections, deleted secrets and `why`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx2
import pytest

from rmctl.controllers.fleet.upgrades.volume_upgrade import create_existing_volumes
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.overlap_preview import find_crowded
from rmctl.controllers.workloads.expansion.bundle_jobs import expand, run_fingerprint
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.bundle import BundleStatus
from rmctl.resources.kinds.job import Clock, Deferral, JobStatus, Permit
from rmctl.resources.kinds.node import NodeStatus
from rmctl.resources.kinds.replica_data import ReplicaData
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver, Instance, Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.store import nodes, resources
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, ApiServer, a_document, serving

pytestmark = pytest.mark.slow
PROJECT = f"{API}/namespaces/default"
DRIVERS = {"rmctl/driver.process": "1", "rmctl/driver.container": "1"}
FORCE = {"force": True, "reason": "smoke"}
DUMP = a_job_entry("dump", runToCompletion=True, requirements={"onRuntimeFailure": "drop"})


class Site:
    """The bundle `w` on 1-vCPU nodes. No controllers run, so the test places each job."""

    def __init__(self, served: ApiServer) -> None:
        self.served = served
        self.client = served.client
        served.put_pool()

    def fleet(self) -> Fleet:
        fleet = Fleet(self.served.store)
        fleet.hydrate()
        return fleet

    def run(self, entry: dict[str, Any], on: str, *, free: str = "") -> None:
        """Run the entry's jobs on the nodes in `on`, in order. Each letter names a node."""
        self.served.apply(a_document("bundle", "w", a_bundle(entry))).raise_for_status()

        def write(tx: Tx) -> None:
            for name in on + free:
                resources.create(
                    tx, Ref("node", name), {"pool": "local"}, labels=DRIVERS, status=NodeStatus(phase="running")
                )
                ledger.set_capacity(tx, name, "local", {"vcpu": (1000, 1000)})
                inventory = Inventory(1000, 1, 1024, name, drivers=(Driver("process"), Driver("container")))
                nodes.put_facts(tx, NodeFacts(name, "boot", inventory, tx.now, connected=True))
            bundle = resources.get(tx, Ref("bundle", "w", "default"))
            for expanded, node in zip(expand("w", bundle.spec, {}), on, strict=True):
                ready = (condition("Ready", True, "Running", f"runs on {node}"),)
                status = JobStatus(
                    phase="running",
                    node=node,
                    instance_id=(instance := f"uid-{node}.1.1"),
                    run_generation=1,
                    attempt=1,
                    ever_ran=True,
                    run_fingerprint=run_fingerprint(expanded.spec),
                    conditions=ready,
                )
                ref = Ref("job", expanded.key.wire, "default")
                job = resources.create(
                    tx,
                    ref,
                    expanded.document,
                    labels=expanded.labels,
                    owner=bundle.uid,
                    status=status,
                    uid=f"uid-{node}",
                )
                ledger.reserve(tx, Allocation(instance, job.uid, ref, instance, "local", node, 1000))
                nodes.put_instance(tx, Instance(job.uid, instance, "primary", node, 1, "ready", at=tx.now))

        self.served.store.write(write)

    def set_status(self, name: str, **fields: Any) -> None:
        def write(tx: Tx) -> None:
            job = resources.get(tx, Ref("job", f"w.primary.{name}", "default"))
            resources.replace_status(tx, job, job.status.model_copy(update=fields))

        self.served.store.write(write)

    def drain(self, nodes: str, **options: Any) -> Any:
        response = self.client.post(f"{API}/nodes/drain?dryRun=All", json={"nodes": list(nodes), **options})
        assert warnings(response) == response.json()["warnings"]
        return response.json()

    def plan(self, entry: dict[str, Any]) -> httpx2.Response:
        body = {"documents": [a_document("bundle", "w", a_bundle(entry))], "fieldManager": "rmctl"}
        return self.client.post(f"{API}/plan", json=body)

    def warnings_of(self, entry: dict[str, Any]) -> list[str]:
        """Return the warnings of a change, which must be the same for a plan, an apply and a patch."""
        planned = self.plan(entry)
        texts = [text.removeprefix("bundle/w: ") for text in warnings(planned)]
        assert planned.json()["items"][0]["warnings"] == [f"job/{text}" for text in texts]
        assert warnings(self.served.apply(a_document("bundle", "w", a_bundle(entry)), dryRun=True)) == warnings(planned)
        patched = self.served.patch("namespaces/default/bundles/w", {"spec": {"jobs": [entry]}}, dryRun="All")
        assert [text for text in warnings(patched) if not text.startswith(("restarts:", "ends:"))] == texts
        return texts

    def migrate(self, job: str, **spec: Any) -> httpx2.Response:
        return self.client.post(f"{PROJECT}/migrations", json=a_document("migration", "0a1b2c3d", {"job": job, **spec}))


def warnings(response: httpx2.Response) -> list[str]:
    assert response.is_success, response.text
    return [text.removeprefix('299 - "').removesuffix('"') for text in response.headers.get_list("Warning")]


def drain_outcomes(previewed: Any) -> list[tuple[str | None, bool, str]]:
    return [(job["target"], job["fits"], job["reason"]) for job in previewed["jobs"]]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with serving(
        secrets=SecretFiles(tmp_path, lambda: "a-key-of-the-tests"),
        copy_fleet=lambda: site.fleet(),
        find_crowded=lambda tx, change: find_crowded(tx, change, site.fleet()),
    ) as served:
        site = Site(served)
        yield site


def test_a_dry_run_reports_that_a_job_with_a_volume_cannot_move(site: Site) -> None:
    site.run(a_job_entry("db", image="db:1", container={"volumes": {"/var/db": "data"}}), "a", free="b")
    site.set_status("db", data_node="a")
    reason = (
        "is pinned to a by its volume data; use --move-volumes to move it, or "
        "run `rmctl stop w/primary/db --now` to stop it and keep the data"
    )
    assert drain_outcomes(site.drain("a")) == [(None, False, reason)]
    assert site.drain("a", **FORCE)["warnings"] == ["no job in w/db will be running: pinned to a drained node"]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"endAt": "1970-01-01T00:00:01Z"}, "endAt: 1970-01-01T00:00:01Z has passed"),
        ({"startAt": "2100-01-02T00:00:00Z"}, "must be after startAt, which is 2100-01-02T00:00:00Z"),
        ({"whenEmpty": "terminate"}, "requires whenEmpty: keep"),
    ],
)
def test_an_impossible_end_of_maintenance_is_refused(site: Site, options: dict[str, str], problem: str) -> None:
    site.run(a_job_entry("web"), "a", free="b")
    body = {"nodes": ["a"], "whenEmpty": "keep", "endAt": "2100-01-01T00:00:00Z", **options}
    response = site.client.post(f"{API}/nodes/drain", json=body)
    assert response.is_client_error
    assert problem in response.text


@pytest.mark.parametrize("query", ["", "?dryRun=All"])
def test_a_later_end_does_not_start_a_scheduled_drain(site: Site, query: str) -> None:
    site.run(a_job_entry("web"), "a", free="b")
    body = {"nodes": ["a"], "whenEmpty": "keep", "endAt": "2100-01-02T00:00:00Z"}
    site.client.post(f"{API}/nodes/drain", json={**body, "startAt": "2100-01-01T00:00:00Z"}).raise_for_status()
    response = site.client.post(f"{API}/nodes/drain{query}", json={**body, "endAt": "2100-01-03T00:00:00Z"})
    assert response.status_code == 409
    assert "also pass --at 2100-01-01T00:00:00Z" in response.text
    assert site.client.get(f"{API}/drains/a").json()["spec"]["startAt"] == "2100-01-01T00:00:00Z"


def test_declaring_a_node_lost_warns_of_the_data_that_it_abandons(site: Site) -> None:
    def annotate(node: str, key: str = "rmctl/lost") -> list[str]:
        body = {"metadata": {"annotations": {key: "2026-01-01T00:00:00Z"}}}
        headers = {"Content-Type": "application/merge-patch+json"}
        return warnings(site.client.patch(f"{API}/nodes/{node}", json=body, headers=headers))

    site.run(a_job_entry("db", image="db:1", container={"volumes": {"/var/db": "own"}}), "a", free="b")
    status = BundleStatus(data={"primary": ReplicaData(node="a", volumes={"shared": "an-id"})})
    bundle = Ref("bundle", "w", "default")
    site.served.store.write(lambda tx: resources.replace_status(tx, resources.get(tx, bundle), status))
    site.served.store.write(create_existing_volumes)
    data = "volume/w/primary/db/own, volume/w/primary/shared"
    outcome = "the jobs that use it wait until it is restored or reset if it is persistent, or else start empty"
    assert annotate("a") == [f"abandoning the data on node/a: {data}; {outcome}"]
    assert (annotate("a", "note"), annotate("b")) == ([], [])


@pytest.mark.parametrize(
    "labels", [{"rmctl/driver.container": "26.1.5+dfsg1"}, {f"rmctl/cap.c{number}": "1" for number in range(70)}]
)
def test_a_node_can_be_declared_lost_whatever_labels_its_agent_has_reported(site: Site, labels: dict) -> None:
    site.run(a_job_entry(), "a")
    site.served.store.write(lambda tx: resources.replace(tx, resources.get(tx, Ref("node", "a")), labels=labels))
    body = {"metadata": {"annotations": {"rmctl/lost": "2026-01-01T00:00:00Z"}}}
    response = site.client.patch(f"{API}/nodes/a", json=body, headers={"Content-Type": "application/merge-patch+json"})
    assert response.status_code == 200, response.text


def test_a_dry_run_keeps_the_last_ready_job_and_warns_if_it_is_forced_to_move(site: Site) -> None:
    site.run(a_job_entry(count=2), "ab", free="c")
    assert site.drain("a", **FORCE)["warnings"] == []
    site.set_status("web-2", conditions=())
    unready = Instance("uid-b", "uid-b.1.1", "primary", "b", 1, "running")
    site.served.store.write(lambda tx: nodes.put_instance(tx, replace(unready, at=tx.now)))
    reason = "it is the last ready job, and w/primary/web-2 is not ready; use --force to proceed with downtime"
    assert drain_outcomes(site.drain("a")) == [(None, False, reason)]
    forced = site.drain("a", **FORCE)
    assert drain_outcomes(forced) == [("c", True, "")]
    assert forced["warnings"] == ["no job in w/web will be ready while the last ready job is moving"]


def test_forced_drains_and_interruptions_warn_about_unschedulable_entries(site: Site) -> None:
    site.run(a_job_entry(count=2), "ab")
    outage = ["no job in w/web will be running: no other node fits"]
    assert [site.drain("ab")["warnings"], site.drain("a", **FORCE)["warnings"]] == [[], []]
    assert site.drain("ab", **FORCE)["warnings"] == outage
    assert warnings(site.client.post(f"{API}/nodes/interrupt", json={"nodes": ["a", "b"]})) == outage


def test_evicting_all_jobs_of_an_entry_is_an_outage_even_with_free_capacity(site: Site) -> None:
    site.run(a_job_entry(count=2), "ab", free="cd")
    assert site.drain("ab", **FORCE)["warnings"] == []
    evicted = site.drain("ab", timeoutMs=0, **FORCE)
    assert evicted["warnings"] == ["no job in w/web will be ready until a job has restarted elsewhere"]


@pytest.mark.parametrize("field", ["requeue", "preemptible"])
def test_a_forced_drain_says_that_a_job_that_requeues_will_start_over(site: Site, field: str) -> None:
    site.run(DUMP | {field: True}, "a")
    (job,) = site.drain("a", timeoutMs=5000, **FORCE)["jobs"]
    assert job["warning"].endswith("and will start over")


def test_a_dry_run_waits_for_a_run_and_warns_if_it_would_be_evicted(site: Site) -> None:
    site.run(DUMP, "a")
    assert drain_outcomes(site.drain("a")) == [(None, True, "has not completed yet; waiting up to 10m")]
    (job,) = site.drain("a", timeoutMs=5000, **FORCE)["jobs"]
    assert (
        job["warning"]
        == "is a run-to-completion job: it will be evicted if it is still running after 5s, and will not be rerun"
    )


@pytest.mark.parametrize(("policy", "then"), [("avoidSpare", ""), ("drop", " if they have retries left")])
def test_a_forced_drain_does_not_say_that_an_array_starts_over(site: Site, policy: str, then: str) -> None:
    site.run(a_job_entry(tasks=9, requirements={"onRuntimeFailure": policy}), "a")
    (job,) = site.drain("a", timeoutMs=5000, **FORCE)["jobs"]
    assert job["warning"] == f"is an array: its tasks on the node will be evicted after 5s, and retried{then}"


def test_a_dry_run_warns_about_reservations_that_remain(site: Site) -> None:
    site.run(a_job_entry(), "a", free="b")

    def reserve(tx: Tx) -> None:
        night = resources.create(tx, Ref("reservation", "night", "default"), {"pool": "local", "wholeNode": True})
        ledger.reserve(tx, Allocation("r", night.uid, night.ref, "0", "local", "b", 1000))

    site.served.store.write(reserve)
    assert site.drain("b")["warnings"] == [
        (
            "reservation/night stays on b and holds capacity unless it fits on another node; "
            "run `rmctl delete reservation/night` to release it"
        )
    ]


@pytest.mark.parametrize("path", ["s/k", "s"])
def test_a_secret_in_use_is_deleted_only_by_force_which_blocks_a_drain(site: Site, path: str) -> None:
    for key in ("k", "unused"):
        site.client.put(f"{PROJECT}/secrets/s/{key}", json={"value": "plum-and-quince"}).raise_for_status()
    site.run(a_job_entry(secretEnv={name: {"secret": "s", "key": "k"} for name in "AB"}), "a", free="b")
    assert drain_outcomes(site.drain("a")) == [("b", True, "")]
    site.client.delete(f"{PROJECT}/secrets/s/unused").raise_for_status()
    refused = site.client.delete(f"{PROJECT}/secrets/{path}")
    assert refused.status_code == 409
    assert "is in use by bundle/w" in refused.json()["message"]
    assert site.client.delete(f"{PROJECT}/secrets/{path}?force=true").status_code == 400
    site.client.delete(f"{PROJECT}/secrets/{path}?force=true&reason=leaked").raise_for_status()
    reason = "cannot restart: secret s has no key k; set it with `rmctl secret set s k`"
    assert drain_outcomes(site.drain("a")) == [(None, False, reason)]


def test_a_whole_secret_is_set_atomically_and_missed_only_without_any_key(site: Site) -> None:
    path = f"{PROJECT}/secrets/s"
    for values in ({"A": "a", "B": ""}, {"A": "a", "../B": "b"}, {"A": 1}, {}, ["A"]):
        assert site.client.patch(path, json={"values": values}).is_client_error
    assert site.client.get(f"{PROJECT}/secrets").json()["items"] == []
    site.client.patch(path, json={"values": {"A": "a", "B": "b"}}).raise_for_status()
    site.run(a_job_entry(secretEnvFrom="s"), "a", free="b")
    assert [site.client.delete(f"{path}/{key}").status_code for key in "AB"] == [200, 409]
    remedy = "`rmctl secret set s --from-env-file FILE`"
    site.client.delete(f"{path}/B?force=true&reason=leaked").raise_for_status()
    assert drain_outcomes(site.drain("a")) == [
        (None, False, f"cannot restart: secret s has no keys; set it with {remedy}")
    ]


@pytest.mark.parametrize("entry", [DUMP, a_job_entry("dump", schedule={"cron": "0 3 * * *"})])
def test_a_run_is_neither_restarted_nor_moved_but_may_be_stopped_or_evicted(site: Site, entry: Any) -> None:
    site.run(entry, "a", free="b")
    site.set_status("dump", schedule=Clock() if "schedule" in entry else None)
    path, now = "namespaces/default/jobs/w.primary.dump", {"restartedAt": "2026-03-02T12:00:00Z"}
    for response in (site.served.patch(path, {"spec": now}), site.migrate("w/primary/dump")):
        assert (response.status_code, "`rmctl stop w/primary/dump --now`" in response.json()["message"]) == (409, True)
    assert site.migrate("w/primary/dump", **FORCE).status_code == 201
    assert site.served.patch(path, {"spec": {**now, "active": False}}).status_code == 200


def test_a_completed_run_may_be_restarted(site: Site) -> None:
    site.run(DUMP, "a")
    site.set_status("dump", phase="completed", instance_id=None)
    restart = {"spec": {"restartedAt": "2026-03-02T12:00:00Z"}}
    assert site.served.patch("namespaces/default/jobs/w.primary.dump", restart).status_code == 200


def test_a_write_warns_if_a_lower_count_removes_the_only_ready_jobs(site: Site) -> None:
    site.run(a_job_entry(count=3), "abc")
    assert site.warnings_of(a_job_entry()) == []
    site.set_status("web", conditions=())
    assert site.warnings_of(a_job_entry(count=2)) == []
    assert site.warnings_of(a_job_entry()) == [
        "w/primary/web is not ready, so w/primary/web-2 will keep running until it is, or needs the capacity"
    ]


def test_a_write_warns_if_the_last_ready_job_has_to_wait(site: Site) -> None:
    site.run(a_job_entry(count=2), "ab")
    site.set_status("web-2", conditions=())
    (warning,) = site.warnings_of(a_job_entry(count=2, env={"V": "2"}))
    assert warning.startswith("w/primary/web will wait: it is the last ready job, and w/primary/web-2 is not ready")
    assert site.warnings_of(a_job_entry(env={"V": "2"})) == [], "an unready surplus job is deleted first"


@pytest.mark.parametrize(("strategy", "loss"), [("overlap", ""), ("handover", " and lose its position")])
@pytest.mark.parametrize("free", ["", "b"])
def test_a_write_warns_if_an_update_has_to_stop_first(site: Site, strategy: str, loss: str, free: str) -> None:
    site.run(a_job_entry(migrationStrategy=strategy), "a", free=free)
    changed = a_job_entry(migrationStrategy=strategy, env={"V": "2"})
    (placement,) = site.plan(changed).json()["items"][0]["placements"]
    warning = f"w/primary/web will stop before its new instance starts{loss}, despite migrationStrategy: {strategy}"
    expected = ("b", []) if free else ("a", [f"{warning}: no other node fits"])
    assert (placement["node"], site.warnings_of(changed)) == expected


def test_a_plan_warns_that_an_unschedulable_change_leaves_the_old_instance_running(site: Site) -> None:
    site.run(a_job_entry(), "a")
    planned = site.plan(a_job_entry(requirements={"requiredCapacity": 10}))
    assert warnings(planned) == ["w/primary/web would keep running on a with its old spec until the new one fits"]


def test_a_write_warns_that_a_change_waits_for_the_current_run(site: Site) -> None:
    site.run(DUMP, "a")
    warning = "is a run-to-completion job: it will finish with its old spec, and then run again with the new one"
    assert site.warnings_of({**DUMP, "env": {"V": "2"}}) == [f"w/primary/dump {warning}"]


def test_why_shows_a_deferral_and_the_permit_that_it_waits_for(site: Site) -> None:
    site.run(a_job_entry(count=2), "ab")
    site.set_status("web", deferred=Deferral(cause="update", reason="Busy", message="w/primary/web-2 is moving"))
    site.set_status("web-2", disruption=Permit(cause="move", since=0, deadline=1, instance="i"))

    def explained(path: str) -> tuple[dict[str, Any], list[str]]:
        why = site.served.get(f"namespaces/default/{path}/why")
        return {section["title"]: section["rows"] for section in why["sections"]}, why["next"]

    sections, steps = explained("jobs/w.primary.web")
    assert (sections["Deferred"], steps) == (
        [["update", "Busy", "w/primary/web-2 is moving"]],
        ["rmctl why job/w/primary/web-2"],
    )
    for path in ("jobs/w.primary.web", "jobs/w.primary.web-2", "bundles/w"):
        assert [row[:2] for row in explained(path)[0]["Permits"]] == [["job/w/primary/web-2", "move"]]
