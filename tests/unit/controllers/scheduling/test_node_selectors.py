"""A job's `nodeSelector` applies wherever it is placed, and to nothing that is already running."""

from __future__ import annotations

import pytest

from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import patches, writes
from rmctl.api.http.write_rules.references import References
from rmctl.controllers.fleet import drains
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.registry import BY_NAME
from rmctl.resources.validation import Invalid, parse
from rmctl.store import resources
from rmctl.store.capacity import ledger
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import FIXED, a_tier, elastic_fleet, ref_of

SHOP, WEB = "bundle/shop", "job/shop/primary/web"
SSD = a_job_entry(nodeSelector="disk=ssd")


@pytest.fixture
def fleet(tmp_path, clouds):
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool(tiers=[FIXED]))
        for name in ("n1", "n2", "n3"):
            fleet.join(name, 4)
        label(fleet, "n1", disk="hdd", rack="1")
        label(fleet, "n2", disk="ssd", rack="2")
        yield fleet


def label(fleet, name, **labels):
    def write(tx):
        node = resources.get(tx, ref_of(f"node/{name}"))
        resources.replace(tx, node, labels={**node.labels, **labels})

    fleet.write(write)


def nodes(fleet):
    return [job.status.node for job in fleet.list("job")]


def test_each_form_of_selector_is_planned_and_placed_alike(fleet):
    selected = {"disk=ssd": "n2", "!disk": "n3", "disk, disk!=ssd": "n1", "rack>1": "n2", "disk notin (hdd, ssd)": "n3"}
    bundle = a_bundle(*(a_job_entry(f"j{index}", nodeSelector=text) for index, text in enumerate(selected)))
    planned = [preview.node for preview in fleet.plan(shop=bundle)]
    fleet.apply(SHOP, bundle)
    assert planned == nodes(fleet) == list(selected.values())


def test_a_selector_can_name_nodes(fleet):
    selected = {"rmctl/name notin (n1, n2)": "n3", "rmctl/name in (n2, n3), disk": "n2", "rmctl/name=n1": "n1"}
    fleet.apply(SHOP, a_bundle(*(a_job_entry(f"j{index}", nodeSelector=text) for index, text in enumerate(selected))))
    assert (nodes(fleet), "no longer matches" in str(fleet.why(SHOP))) == (list(selected.values()), False)


def test_a_waiting_job_says_why_holds_up_no_other_and_starts_once_a_node_is_labeled(fleet):
    fleet.apply(SHOP, a_bundle(a_job_entry(nodeSelector="disk=nvme")))
    assert '3 nodes are excluded by nodeSelector "disk=nvme"' in fleet.condition(WEB)[1]
    assert "rmctl label node/n1 disk=nvme --overwrite" in str(fleet.why(WEB))
    fleet.apply("bundle/tape", a_bundle(a_job_entry(nodeSelector="disk=tape")))
    label(fleet, "n3", disk="tape")
    assert nodes(fleet) == [None, "n3"]
    label(fleet, "n1", disk="nvme")
    assert nodes(fleet) == ["n1", "n3"]


def test_a_changed_label_moves_no_job_but_a_changed_selector_does_once_it_fits(fleet):
    fleet.apply(SHOP, a_bundle(SSD))
    instance = fleet.get(WEB).status.instance_id
    label(fleet, "n2", disk="hdd")
    fleet.advance(60, step=30)
    assert (fleet.is_running(), fleet.get(WEB).status.instance_id) == (True, instance)
    fleet.apply(SHOP, a_bundle(a_job_entry(nodeSelector="disk=nvme")))
    assert (fleet.condition(WEB)[0], fleet.get(WEB).status.instance_id) == ("NoFit", instance)
    label(fleet, "n3", disk="nvme")
    fleet.wait(fleet.is_running, 31)
    assert nodes(fleet) == ["n3"]


def patch_labels(fleet, name, **labels):
    """Change labels as the API does, and return the warnings."""
    results, ref = [], ref_of(f"node/{name}")
    change = patches.read_patch(patches.MERGE, {"metadata": {"labels": labels}}, BY_NAME["node"])
    fleet.write(lambda tx: results.append(writes.change(tx, ref, change, WriteOptions("test"), References(tx))))
    return results[0].warnings


def test_a_label_change_and_why_mention_the_jobs_that_no_longer_match(fleet):
    fleet.apply(SHOP, a_bundle(SSD))
    assert (patch_labels(fleet, "n2", rack=None), "no longer matches" in str(fleet.why(SHOP))) == ((), False)
    assert patch_labels(fleet, "n2", disk=None) == (
        (
            'n2 no longer matches the nodeSelector "disk=ssd" of shop/primary/web in project default. '
            "Running jobs stay, but their next update or restart needs a node that matches"
        ),
    )
    assert all('n2 no longer matches the nodeSelector "disk=ssd"' in str(fleet.why(name)) for name in (WEB, SHOP))
    assert patch_labels(fleet, "n2", rack="2") == ()


def test_a_suggested_node_has_the_selected_labels(fleet):
    fleet.apply("pool/empty", a_pool(tiers=[FIXED]))
    fleet.apply(SHOP, a_bundle(a_job_entry(nodeSelector="disk=nvme, gpu, !slow"), pool="empty"))
    assert fleet.why(WEB).steps[-1] == "rmctl node join NAME --pool empty --label disk=nvme --label gpu=VALUE"


def test_the_advice_to_spread_an_entry_names_its_selector(fleet):
    fleet.apply(SHOP, a_bundle(SSD | {"count": 2}))
    (section,) = (section for section in fleet.why(SHOP).sections if section.id == "conditions")
    assert section.rows[-1][2:] == (
        "SameNode",
        (
            "shop/primary/web through web-2 are all on n2. "
            'If another node matches nodeSelector "disk=ssd", run `rmctl migrate shop/primary/web-2`'
        ),
    )


def test_a_group_follows_the_selector_of_any_member_but_only_when_it_is_placed(fleet):
    fleet.apply(SHOP, a_bundle(a_job_entry("app", coLocateWith=["web"]), SSD))
    assert nodes(fleet) == ["n2", "n2"]
    label(fleet, "n2", disk="hdd")
    fleet.exit("job/shop/primary/app", 1)
    fleet.wait(fleet.is_running, 6)


@pytest.mark.parametrize("fields", [{"count": 2, "gang": True}, {"tasks": 2}], ids=["gang", "array"])
def test_batch_work_starts_only_on_selected_nodes(fleet, fields):
    fleet.apply(SHOP, a_bundle(SSD | fields))
    with fleet.store.read() as tx:
        assert {allocation.node for allocation in ledger.list_allocations(tx)} == {"n2"}


def test_a_drain_and_the_previews_know_which_nodes_are_left(fleet):
    fleet.apply(SHOP, a_bundle(SSD))
    assert all("nodeSelector" in str(preview) for preview in (fleet.lose("node/n2"), fleet.preview_drain("n2")))
    fleet.write(lambda tx: drains.request(tx, "n2", {}))
    fleet.advance(5)
    assert (nodes(fleet), fleet.is_running()) == (["n2"], True)
    label(fleet, "n3", disk="ssd")
    fleet.wait(lambda: nodes(fleet) == ["n3"], 31)


def test_only_a_tier_whose_machines_match_launches_an_instance(fleet):
    fast = a_tier("fast", machine={**a_tier()["machine"], "labels": {"disk": "nvme"}})
    fleet.apply("pool/local", {"tiers": [FIXED, a_tier("plain"), fast]})
    fleet.apply("bundle/tape", a_bundle(a_job_entry(nodeSelector="disk=tape")))
    fleet.apply(SHOP, a_bundle(a_job_entry(nodeSelector="disk=nvme")))
    fleet.wait(lambda: fleet.condition(WEB)[0] == "Running", 30)
    assert (fleet.get(WEB).status.tier, len(fleet.cloud.live_instances)) == ("fast", 1)


@pytest.mark.parametrize(
    ("value", "problem"),
    [({"disk": "ssd"}, 'expected a string, such as "disk=ssd"'), ("disk in ssd", "column 9: expected '('")],
)
def test_a_bad_selector_is_rejected(value, problem):
    with pytest.raises(Invalid) as raised:
        parse(BundleSpec, a_bundle(a_job_entry(nodeSelector=value)))
    (error,) = raised.value.errors
    assert f"jobs[0].nodeSelector: {problem}" in str(error)
