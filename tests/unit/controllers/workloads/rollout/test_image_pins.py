"""Image digests are pinned per version: owner controllers, history and undo, against a real store."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.access import audit
from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.operations.history import history_document
from rmctl.api.http.operations.undo import undo_all
from rmctl.api.http.operations.undo_step import UndoRequest
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.references import EXPERIMENTS
from rmctl.controllers.admission.node_service import NODE_SERVICES
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import CONTROLLERS
from rmctl.controllers.runtime import commit
from rmctl.controllers.runtime.decision import Facts
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.node import NodeStatus
from rmctl.resources.kinds.rollout import FIRST_BATCH_SECONDS
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db import meta
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.stores import open_store

ANA = Caller("ana")
BUNDLE, SERVICE, TEMPLATE = Ref("bundle", "w", "default"), Ref("node-service", "s"), Ref("template", "web", "default")
V1, V2 = "sha256:1", "sha256:2"
LATER = "2030-01-01T00:00:00Z"


def bundle(count: int = 1, spec: dict[str, Any] | None = None, **entry: Any) -> dict[str, Any]:
    fields = {"update": {"strategy": "allAtOnce"}, **(spec or {})}
    return a_bundle(a_job_entry(**{"image": "app:latest", "count": count, **entry}), **fields)


def service(spec: dict[str, Any] | None = None, **job: Any) -> dict[str, Any]:
    return {"pools": "all", "job": {"image": "app", "requirements": {"requiredCapacity": 1}, **job}, **(spec or {})}


class Site:
    """Reconciles one owner after every step. The tests simulate its jobs."""

    def __init__(self, store: Store, clock: FakeClock) -> None:
        self.store, self.clock, self.owner = store, clock, BUNDLE

    def apply(self, ref: Ref, spec: dict[str, Any]) -> Site:
        submission = read({"apiVersion": "rmctl/v1", "kind": ref.kind, "metadata": {"name": ref.name}, "spec": spec})

        def write(tx: Any) -> None:
            (written,) = batch.apply(tx, [submission], WriteOptions("rmctl"))
            audit.record_write(tx, ANA, written.resource, written.outcome)

        self.owner = self.owner if ref == TEMPLATE else ref
        return self._step(write)

    def undo(self, ref: Ref, to: int) -> Site:
        return self._step(lambda tx: undo_all(tx, [UndoRequest(ref, to)], WriteOptions("rmctl"), ANA))

    def join(self, node: str) -> Site:
        status = NodeStatus(phase="running")
        return self._step(lambda tx: resources.create(tx, Ref("node", node), {"pool": "local"}, status=status))

    def ready(self, name: str, digest: str) -> Site:
        job = self.jobs()[name]
        fields = {"phase": "running", "run_fingerprint": run_fingerprint(job.spec), "image_digest": digest}
        fields |= {"ready_at": self.clock.time, "conditions": (condition("Ready", True, "Running", ""),)}
        return self._step(lambda tx: resources.replace_status(tx, job, job.status.model_copy(update=fields)))

    def restart_job(self, name: str) -> Site:
        job = self.jobs()[name]
        return self._step(lambda tx: resources.replace(tx, job, document={**job.document, "restartedAt": LATER}))

    def jobs(self) -> dict[str, Any]:
        with self.store.read() as tx:
            return {job.spec.job_name: job for job in resources.list_all(tx, "job")}

    def requested(self) -> dict[str, str | None]:
        return {name: job.spec.image_digest for name, job in self.jobs().items()}

    def history(self) -> list[list[str]]:
        with self.store.read() as tx:
            items = history_document(tx, self.owner)["items"]
        return [[image["digest"] for image in item.get("images", ())] for item in items]

    def _step(self, write: Any) -> Site:
        self.clock.time += 1
        self.store.write(write)
        controller = next(candidate for candidate in CONTROLLERS if candidate.kind == self.owner.kind)
        for _ in range(2):  # the second reconcile sees the jobs that the first one wrote
            with self.store.read() as tx:
                owner = resources.find(tx, self.owner)
                if owner is None:
                    return self
                view = controller.observe(owner, FleetReader(tx, Fleet(self.store), 0))
            decision = type(controller)().decide(owner, view, Facts(self.clock.time))
            self.store.write(lambda tx, owner=owner, decision=decision: commit._store(tx, owner, decision))
        assert decision.children == ()
        return self


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    clock = FakeClock()
    with closing(open_store(tmp_path / "data", clock)) as store:
        store.write(lambda tx: resources.create(tx, Ref("pool", "local"), a_pool()))
        store.write(lambda tx: meta.put(tx, EXPERIMENTS, [NODE_SERVICES]))
        yield Site(store, clock)


def test_the_first_digest_reaches_every_job_of_the_version_and_restarts_none(site: Site) -> None:
    before = run_fingerprint(site.apply(BUNDLE, bundle(2)).jobs()["web"].spec)
    site.ready("web-2", V1).ready("web", V2).apply(BUNDLE, bundle(3, {"priority": 1}))
    assert site.requested() == {"web": V1, "web-2": V1, "web-3": V1}
    assert (run_fingerprint(site.jobs()["web"].spec), site.history()) == (before, [[V1], [V1]])


def test_a_single_job_runs_the_same_image_after_its_end_is_postponed(site: Site) -> None:
    job = site.apply(BUNDLE, bundle()).ready("web", V1).jobs()["web"]
    ended = job.status.model_copy(update={"phase": "completed", "ended": True})
    site.store.write(lambda tx: resources.replace_status(tx, job, ended))
    assert site.apply(BUNDLE, bundle(endDateTime=LATER)).requested() == {"web": V1}


def test_a_new_version_resolves_the_tag_and_its_undo_does_not(site: Site) -> None:
    site.apply(BUNDLE, bundle()).ready("web", V1).apply(BUNDLE, bundle(env={"A": "1"}))
    assert site.requested() == {"web": None}
    site.ready("web", V2).undo(BUNDLE, 1)
    assert (site.requested(), site.history()) == ({"web": V1}, [[V1], [V2], [V1]])


def test_undo_restores_the_digest_of_the_target_generation(site: Site) -> None:
    site.apply(BUNDLE, bundle()).ready("web", V1)
    site.apply(BUNDLE, bundle(spec={"restartedAt": LATER})).ready("web", V2)
    site.apply(BUNDLE, bundle(spec={"restartedAt": LATER}, env={"A": "1"})).ready("web", "sha256:3")
    assert site.undo(BUNDLE, 1).requested() == {"web": V1}


def test_undoing_a_template_restores_the_digest_of_its_users(site: Site) -> None:
    site.apply(TEMPLATE, {"env": {"A": "1"}}).apply(BUNDLE, bundle()).ready("web", V1)
    site.apply(TEMPLATE, {"env": {"A": "2"}}).ready("web", V2)
    assert (site.history(), site.undo(TEMPLATE, 1).requested(), site.history()) == ([[V2]], {"web": V1}, [[V1]])


def test_only_a_restart_of_the_whole_entry_resolves_the_tag_again(site: Site) -> None:
    site.apply(BUNDLE, bundle(2)).ready("web", V1).ready("web-2", V1)
    assert site.restart_job("web").requested() == {"web": V1, "web-2": V1}
    site.ready("web", V1).apply(BUNDLE, bundle(2, {"restartedAt": "2031-01-01T00:00:00Z"}))
    assert site.requested() == {"web": None, "web-2": None}
    assert site.ready("web", V2).requested() == {"web": V2, "web-2": V2}


def test_an_undo_keeps_the_digest_of_the_jobs_that_it_leaves_running(site: Site) -> None:
    restarted = {"restartedAt": LATER}
    site.apply(BUNDLE, bundle(2)).ready("web", V1).ready("web-2", V1)
    site.apply(BUNDLE, bundle(2, restarted)).ready("web", V2).ready("web-2", V2)
    site.clock.time += FIRST_BATCH_SECONDS
    site.ready("web", V2)
    site.apply(BUNDLE, bundle(2, {**restarted, "update": {"canary": 1}}, env={"A": "1"}))
    assert site.undo(BUNDLE, 1).requested() == {"web": V2, "web-2": V2}


def test_restarting_a_sole_job_resolves_the_tag_again_even_after_an_undo(site: Site) -> None:
    site.apply(BUNDLE, bundle()).ready("web", V1).apply(BUNDLE, bundle(env={"A": "1"})).ready("web", V2)
    assert site.undo(BUNDLE, 1).ready("web", V1).requested() == {"web": None}
    assert site.restart_job("web").requested() == {"web": None}
    assert site.ready("web", V2).apply(BUNDLE, bundle(2)).requested() == {"web": V2, "web-2": V2}


def test_job_held_back_by_a_rollout_keeps_the_digest_of_its_version(site: Site) -> None:
    canary = {"update": {"canary": 1}}
    site.apply(BUNDLE, bundle(2, canary)).ready("web", V1).ready("web-2", V1).ready("web", V1)
    site.apply(BUNDLE, bundle(2, canary, env={"A": "1"})).ready("web", V2)
    assert site.requested() == {"web": V2, "web-2": V1}


@pytest.mark.parametrize("entry", [{"schedule": {"cron": "0 3 * * *"}}, {"image": "localhost/app"}])
def test_cron_jobs_and_local_builds_are_not_pinned(site: Site, entry: dict[str, Any]) -> None:
    site.apply(BUNDLE, bundle(spec={"resiliencePolicy": {}}, **entry)).ready("web", V1)
    assert (site.requested(), site.history()) == ({"web": None}, [[]])


def test_a_node_service_pins_its_digest_for_new_nodes_and_for_an_undo(site: Site) -> None:
    label = site.join("n1").apply(SERVICE, service()).jobs()["n1"].labels["rmctl/version"]
    assert site.ready("n1", V1).join("n2").requested() == {"n1": V1, "n2": V1}
    assert {job.labels["rmctl/version"] for job in site.jobs().values()} == {label}
    site.ready("n1", V1).ready("n2", V1).apply(SERVICE, service(env={"A": "1"}))
    assert site.requested() == {"n1": None, "n2": V1}
    assert site.ready("n1", V2).undo(SERVICE, 1).requested()["n1"] == V1


@pytest.mark.parametrize(
    ("old", "new", "new_digest", "is_exact"),
    [
        ("app:latest", "app:latest", V2, True),
        ("registry.example/app:1", "registry.example/app:2", V2, True),
        ("registry.example/app:1", "registry.example/app:1", V1, False),
        ("built-on-each-node:1", "built-on-each-node:2", V2, False),
    ],
)
def test_an_undo_to_another_image_rules_out_its_tag_until_the_next_change(site, old, new, new_digest, is_exact):
    site.apply(BUNDLE, bundle(image=old)).ready("web", V1)
    site.apply(BUNDLE, bundle(image=new, env={"A": "1"})).ready("web", new_digest)
    assert site.undo(BUNDLE, 1).jobs()["web"].spec.exact_image == is_exact
    assert site.ready("web", V1).jobs()["web"].spec.exact_image == is_exact
    assert site.apply(BUNDLE, bundle(2, image=old)).jobs()["web-2"].spec.exact_image == is_exact
    assert not site.apply(BUNDLE, bundle(image=old, env={"A": "2"})).ready("web", V2).jobs()["web"].spec.exact_image


def test_restarting_a_sole_job_retries_an_undo_that_has_not_got_its_image(site):
    site.apply(BUNDLE, bundle()).ready("web", V1).apply(BUNDLE, bundle(env={"A": "1"})).ready("web", V2)
    assert site.undo(BUNDLE, 1).restart_job("web").requested() == {"web": V1}
    assert site.apply(BUNDLE, bundle(spec={"restartedAt": "2031-01-01T00:00:00Z"})).requested() == {"web": None}


def test_an_undo_that_leaves_the_image_of_a_restart_running_says_so(site):
    site.apply(BUNDLE, bundle()).ready("web", V1).apply(BUNDLE, bundle(spec={"priority": 1}))
    site.restart_job("web").ready("web", V2)
    ((_, written),) = site.store.write(lambda tx: undo_all(tx, [UndoRequest(BUNDLE, 1)], WriteOptions("rmctl"), ANA))
    assert any(f"apply `image: app@{V1}`" in warning for warning in written.warnings)
