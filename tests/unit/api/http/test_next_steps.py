"""The evidence and suggested commands in a `why` report."""

from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.explain.why import build_report
from rmctl.api.http.presenters.base import Sources
from rmctl.api.http.presenters.job import next_steps
from rmctl.controllers.planning.explanation import Explanation
from rmctl.controllers.registry import WATCHES
from rmctl.placement.explain.suggestions import Suggestion
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.store import Store
from tests.support.builders import POOL, a_job_spec, a_pool
from tests.support.fake_environment import FakeClock

ELASTIC = {"name": "cloud", "kind": "aws", "scaleOut": "elastic"}


@pytest.mark.parametrize(
    ("pool", "step"),
    [(a_pool(), "rmctl node join NAME --pool local"), (a_pool(tiers=[ELASTIC]), "rmctl edit pool/local")],
)
def test_joining_a_node_is_suggested_only_for_a_fixed_pool(tmp_path: Path, pool: dict[str, Any], step: str) -> None:
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    ref = Ref("job", "b.primary.web", "default")
    store.write(lambda tx: resources.create(tx, POOL, pool))
    store.write(lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}))
    store.write(lambda tx: resources.create(tx, ref, a_job_spec()))
    pending = JobStatus(conditions=(condition("Ready", False, "NoFit"),))
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, ref), pending))
    with store.read() as tx:
        assert next_steps(tx, resources.get(tx, ref)) == ("rmctl edit bundle/b", step)
    store.close()


def test_more_machines_are_not_suggested_for_a_job_whose_program_is_missing(tmp_path: Path) -> None:
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    ref = Ref("job", "b.primary.web", "default")
    explanation = Explanation(
        "no node fits", (("n", "refused the start"),), (Suggestion("another node", "rmctl node join NAME"),), "join"
    )
    store.write(lambda tx: resources.create(tx, ref, a_job_spec()))
    stuck = JobStatus(conditions=(condition("Ready", False, "NoProgram"),))
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, ref), stuck))
    with store.read() as tx:
        report = build_report(tx, resources.get(tx, ref), Sources(explanation))
    assert ("Would fit if" in [section.title for section in report.sections], report.steps) == (
        False,
        ("rmctl restart b/primary/web",),
    )
    store.close()


def test_a_node_lists_its_reservations_separately_from_its_jobs(tmp_path: Path) -> None:
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    node = Ref("node", "n")
    owners = (Ref("job", "b.primary.web", "default"), Ref("reservation", "night"))
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    store.write(lambda tx: resources.create(tx, node, {"pool": "local"}))
    store.write(lambda tx: ledger.set_capacity(tx, "n", "local", {"vcpu": (4000, 4000)}))
    for owner in owners:
        claim = Allocation(owner.name, owner.name, owner, "1", "local", "n", 1000)
        store.write(lambda tx, claim=claim: ledger.reserve(tx, claim))
    with store.read() as tx:
        sections = {section.title: section.rows for section in build_report(tx, resources.get(tx, node)).sections}
    assert (sections["Jobs"], sections["Reservations"]) == tuple((str(owner),) for owner in owners)
    store.close()
