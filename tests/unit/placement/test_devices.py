"""Device placement: which devices are candidates, which are chosen, and how a shortage is explained."""

from __future__ import annotations

from itertools import combinations
from random import Random

import pytest

from rmctl.placement import (
    WEIGHTED,
    Amounts,
    Ask,
    Claim,
    DeviceView,
    InvalidRequest,
    Placed,
    PoolPolicy,
    TierPolicy,
    node_devices,
    plan,
)
from rmctl.placement.amounts import SCALE
from rmctl.placement.devices.selection import (
    MAX_EXHAUSTIVE_CANDIDATES,
    bits,
    count_numa_nodes,
    pick_devices,
    within_limits,
    worst_link,
)
from rmctl.placement.search.search import place
from rmctl.resources.selectors import parse_devices
from tests.support.placement_gpus import a_gpu_node, gpu_inventory, gpus
from tests.support.placement_worlds import LOCAL, ONE_TIER, a_claim, a_fleet, a_node, a_request

SPREAD = PoolPolicy(tiers=(TierPolicy(name="local", packing="spread"),))


def assigned(*asks, policy=ONE_TIER, nodes=(), claims=(), **fields):
    """The ids of the devices assigned to a job, or the reason why it is unschedulable."""
    result = plan(a_request(devices=asks, **fields), a_fleet(*nodes, claims=claims), policy).outcome
    return [device.id for device in result.devices] if isinstance(result, Placed) else result.reason


def holds(node, *indexes, units=1000, **fields):
    return a_claim(node, devices=tuple((f"gpu-{at:02}", units) for at in indexes), **fields)


@pytest.mark.req("P64")
def test_each_filter_alone_excludes_a_device():
    """The filters are class, window, health, bookability and selector. Only the last device passes them all."""
    devices = [
        DeviceView("a", "nic", (("model", "x"),)),
        DeviceView("b", "gpu", (("model", "x"),)),
        DeviceView("c", "gpu", (("model", "x"),), healthy=False),
        DeviceView("d", "gpu", (("model", "x"),), bookable=False),
        DeviceView("e", "gpu", (("model", "y"),)),
        DeviceView("f", "gpu", (("model", "x"),)),
    ]
    node = a_node("a", board=node_devices(devices))
    busy = a_claim("a", devices=(("b", 1000),))
    assert assigned(gpus(1, "model = x"), nodes=[node], claims=[busy]) == ["f"]
    result = assigned(gpus(2, "model = x"), nodes=[node], claims=[busy])
    assert result == "no node fits: 1 node has 1 gpu free where model = x, 2 needed (2 free in total)"


@pytest.mark.req("PA4", "P133")
def test_shortage_message_reports_free_and_needed_counts():
    nodes = [
        a_gpu_node("a", 4, sick=(0, 1, 2)),
        a_gpu_node("b", 8, sick=range(7)),
        a_node("c", no_schedule=("cordoned",)),
    ]
    assert assigned(gpus(4), nodes=nodes) == "no node fits: 2 nodes have 1 gpu free, 4 needed; 1 node is cordoned"


@pytest.mark.req("P65", "PA29")
@pytest.mark.parametrize(
    ("window", "free"),
    [
        ((100, 200), False),
        ((50, 100), True),
        ((200, 300), True),
        ((50, 101), False),
        ((199, 300), False),
        ((200, None), True),
        ((0, None), False),
    ],
)
def test_device_must_be_free_for_the_whole_half_open_window(window, free):
    booked = holds("a", 0, start=100.0, end=200.0)
    start, end = window
    result = assigned(gpus(), nodes=[a_gpu_node("a", 1)], claims=[booked], start=start, end=end)
    assert (result == ["gpu-00"]) is free


@pytest.mark.req("P67", "PA8")
def test_device_attribute_overrides_a_node_label_with_the_same_key():
    node = a_gpu_node("a", 1, labels={"rack": "label", "tray": "label"}, rack="attribute")
    assert assigned(gpus(1, "rack = attribute, tray = label"), nodes=[node]) == ["gpu-00"]
    assert "has 0 gpu free where rack = label, 1 needed" in assigned(gpus(1, "rack = label"), nodes=[node])


@pytest.mark.req("P84")
def test_well_known_attributes_and_labels_are_selectable():
    attributes = {"gpuProduct": "H100-SXM5-80GB", "gpuModel": "H100", "vramGiB": "80", "numaNode": "1"}
    attributes |= {"architecture": "hopper", "computeCapability": "9.0", "migCapable": "true"}
    labels = {
        "gpu.product": "H100",
        "gpu.model": "h",
        "cuda.driver.major": "12",
        "mig.capable": "true",
        "fabric.domain": "f1",
    }
    node = a_gpu_node("a", 1, labels=labels, **attributes)
    text = ", ".join(f"{key} = {value}" for key, value in {**attributes, **labels}.items())
    assert assigned(gpus(1, f"{text}, computeCapability >= 8.9, cuda.driver.major > 11"), nodes=[node]) == ["gpu-00"]


@pytest.mark.req("P85")
def test_topology_is_checked_even_if_all_devices_are_requested():
    node = a_gpu_node("a", 4, links={(0, 1): "NV1", (2, 3): "NV1", (0, 2): "SYS"})
    assert assigned(gpus(4), nodes=[node]) == ["gpu-00", "gpu-01", "gpu-02", "gpu-03"]
    result = assigned(gpus(4, topology="nvlink-all"), nodes=[node])
    assert result == "no node fits: 1 node has no free set of 4 gpu connected by NVLink"


@pytest.mark.req("P88")
def test_nvlink_takes_precedence_over_numa_locality():
    links = {(0, 1): "PIX", (0, 2): "NV1", (0, 3): "SYS", (1, 2): "SYS", (1, 3): "SYS", (2, 3): "SYS"}
    assert assigned(gpus(2), nodes=[a_gpu_node("a", 4, links=links, numa=(0, 0, 1, 1))]) == ["gpu-00", "gpu-02"]


@pytest.mark.req("P92")
def test_among_equal_links_the_fewest_numa_nodes_win():
    assert assigned(gpus(2), nodes=[a_gpu_node("a", 4, numa=(0, 1, 2, 1))]) == ["gpu-01", "gpu-03"]


@pytest.mark.req("PA13", "PD8", "PA26")
def test_remaining_ties_go_to_the_lowest_ids():
    assert assigned(gpus(3), nodes=[a_gpu_node("a", 8)]) == ["gpu-00", "gpu-01", "gpu-02"]


@pytest.mark.parametrize("ask", [gpus(1), Ask("gpu", 1, 500)])
def test_single_gpu_request_avoids_splitting_a_linked_pair(ask):
    pairs = dict.fromkeys(combinations(range(4), 2), "SYS") | {(0, 1): "NV4", (2, 3): "NV4"}
    node = a_gpu_node("a", 4, links=pairs)
    assert assigned(ask, nodes=[node], claims=[holds("a", 3)]) == ["gpu-02"]
    assert assigned(ask, nodes=[node]) == ["gpu-00"]


@pytest.mark.req("P93", "PA15")
@pytest.mark.parametrize(
    ("better", "worse"),
    [("NV1", "PIX"), ("PIX", "PXB"), ("PXB", "PHB"), ("PHB", "NODE"), ("NODE", "SYS"), ("SYS", "?")],
)
def test_links_rank_as_published(better, worse):
    links = dict.fromkeys(combinations(range(4), 2), worse) | {(2, 3): better}
    assert assigned(gpus(2), nodes=[a_gpu_node("a", 4, links=links)]) == ["gpu-02", "gpu-03"]


@pytest.mark.req("P94")
def test_partitions_of_one_gpu_are_preferred_but_have_no_nvlink():
    node = a_gpu_node("a", 4, links="SYS", parents={1: "card-1", 3: "card-1", 0: "card-0", 2: "card-2"})
    assert assigned(gpus(2), nodes=[node]) == ["gpu-01", "gpu-03"]
    assert assigned(gpus(2, topology="nvlink-all"), nodes=[node]).endswith(
        "has no free set of 2 gpu connected by NVLink: MIG instances have no NVLink, so they need `topology: any`"
    )


@pytest.mark.req("P95")
def test_nvlink_all_rejects_slower_links():
    linked, apart = a_gpu_node("b", 2, links="NV18"), a_gpu_node("a", 2, links="PIX")
    assert assigned(gpus(2, topology="nvlink-all"), nodes=[apart, linked]) == ["gpu-00", "gpu-01"]
    assert "1 node has no free set of 2 gpu connected by NVLink" in assigned(
        gpus(2, topology="nvlink-all"), nodes=[apart]
    )


def test_missing_link_information_is_named_in_the_rejection():
    result = assigned(gpus(2, topology="nvlink-all"), nodes=[a_gpu_node("a", 2, links="?")])
    assert result.endswith("has no free set of 2 gpu connected by NVLink: it reports no links between them")
    slow = assigned(gpus(2, topology="nvlink-all"), nodes=[a_gpu_node("a", 2, links="SYS")])
    assert slow.endswith("has no free set of 2 gpu connected by NVLink")


ALL = {"topology": "nvlink-all"}
PATH = {(0, 1): "NV4", (0, 2): "NV4", (1, 3): "NV4"}


def test_multiple_nvlink_requests_are_solved_together():
    """The best set for the first request alone, GPUs 0 and 1, would leave no linked pair for the second."""
    node = a_gpu_node("a", 4, links=PATH)
    assert assigned(gpus(2, **ALL), gpus(2, **ALL), nodes=[node]) == ["gpu-00", "gpu-02", "gpu-01", "gpu-03"]
    assert assigned(gpus(2, **ALL), group_devices=(gpus(2, **ALL),), nodes=[node]) == ["gpu-00", "gpu-02"]
    result = assigned(
        gpus(2, **ALL), gpus(2, **ALL), gpus(1), nodes=[a_gpu_node("a", 5, links={**PATH, (3, 4): "NV4"})]
    )
    assert result == ["gpu-00", "gpu-01", "gpu-03", "gpu-04", "gpu-02"]


def test_conflicting_nvlink_requests_are_explained():
    node = a_gpu_node("a", 4, links={(0, 1): "NV4", (0, 2): "NV4", (0, 3): "NV4"})
    result = assigned(gpus(2, **ALL), gpus(2, **ALL), nodes=[node])
    assert result.endswith(
        "1 node has no free set of 2 gpu connected by NVLink in addition to the other requested devices"
    )
    assert assigned(gpus(2, **ALL), gpus(3, **ALL), nodes=[a_gpu_node("a", 5, links=PATH)]).endswith(
        "3 gpu connected by NVLink"
    )


def test_nvlink_sets_avoid_a_device_that_another_request_needs():
    node = a_node(
        "a",
        board=node_devices(
            [DeviceView(f"g{at}", "gpu", (("big", str(at == 1)),)) for at in range(5)],
            {("g0", "g1"): "NV4", ("g0", "g2"): "NV4", ("g3", "g4"): "NV4"},
        ),
    )
    assert assigned(gpus(1, "big = True"), gpus(2, **ALL), gpus(2, **ALL), nodes=[node]) == [
        "g1",
        "g0",
        "g2",
        "g3",
        "g4",
    ]


@pytest.mark.req("P96")
def test_single_gpu_always_satisfies_nvlink_all():
    assert assigned(gpus(1, topology="nvlink-all"), nodes=[a_gpu_node("a", 2, links="?")]) == ["gpu-00"]


@pytest.mark.req("P97", "P99")
def test_unknown_link_does_not_count_as_nvlink():
    links = dict.fromkeys(combinations(range(3), 2), "NV4") | {(1, 2): "?"}
    node = a_gpu_node("a", 3, links=links)
    assert assigned(gpus(2, topology="nvlink-all"), nodes=[node]) == ["gpu-00", "gpu-01"]
    assert "has no free set of 3 gpu connected by NVLink" in assigned(gpus(3, topology="nvlink-all"), nodes=[node])


def score_of(ask, node):
    result = plan(a_request(devices=(ask,)), a_fleet(node), PoolPolicy(tiers=(LOCAL,), ranking=TOPOLOGY))
    return result.ranked[0].key[0] / SCALE / 1000


TOPOLOGY = WEIGHTED._replace(levels=((("topology", 1000),),))


@pytest.mark.req("P98", "PA15", "PA16", "PD9")
def test_the_topology_score_follows_the_worst_link_and_is_neutral_without_one():
    link_types = ("NV4", "PIX", "PXB", "PHB", "NODE", "SYS", "?")
    scores = [round(score_of(gpus(2), a_gpu_node("a", 2, links=link)), 3) for link in link_types]
    assert scores == [1, 0.8, 0.6, 0.4, 0.2, 0, 0.5]
    assert score_of(gpus(1), a_gpu_node("a", 2, links="SYS")) == 0.5
    partly = dict.fromkeys(combinations(range(3), 2), "NV4") | {(0, 1): "?"}
    assert score_of(gpus(3), a_gpu_node("a", 3, links=partly)) == 0.5


def test_eight_of_eight_linked_gpus_score_two_and_a_quarter():
    policy = PoolPolicy(tiers=(LOCAL,), ranking=WEIGHTED)
    result = plan(a_request(devices=(gpus(8),), ask=Amounts()), a_fleet(a_gpu_node("a", 8)), policy)
    assert result.ranked[0].key == (2250 * SCALE,)


@pytest.mark.req("P8", "P6")
@pytest.mark.parametrize(
    "ask",
    [
        Ask("gpu", 0),
        Ask("gpu", -1),
        Ask("gpu", 1.5),
        Ask("gpu", True),
        Ask("gpu", 1, 0),
        Ask("gpu", 1, 1001),
        Ask("gpu", 2, 500),
        Ask(""),
    ],
)
def test_invalid_device_request_is_rejected(ask):
    with pytest.raises(InvalidRequest, match=r"devices\[0\]"):
        a_request(devices=(ask,))


def test_request_may_consist_of_devices_only():
    assert assigned(gpus(), ask=Amounts(), nodes=[a_gpu_node("a", 1)]) == ["gpu-00"]


@pytest.mark.req("F204", "F207", "F208")
def test_two_shares_never_overbook_a_gpu():
    first = holds("a", 0, units=600)
    result = assigned(Ask("gpu", 1, 600), nodes=[a_gpu_node("a", 1)], claims=[first])
    assert result == "no node fits: 1 node has 0.4 gpu free, 0.6 needed"
    assert assigned(Ask("gpu", 1, 400), nodes=[a_gpu_node("a", 1)], claims=[first]) == ["gpu-00"]


@pytest.mark.req("F209")
def test_share_never_spans_two_gpus():
    halves = [holds("a", 0, units=500), holds("a", 1, units=500, allocation="b")]
    assert "has 0.5 gpu free, 0.8 needed" in assigned(Ask("gpu", 1, 800), nodes=[a_gpu_node("a", 2)], claims=halves)


@pytest.mark.req("F205", "F165")
def test_model_selector_applies_to_a_share():
    nodes = [a_gpu_node("a", 1, gpuModel="L4"), a_node("b", board=gpu_inventory(1, gpuModel="T4", name="t4"))]
    assert assigned(Ask("gpu", 1, 500, parse_devices("gpuModel = T4")), nodes=nodes) == ["t4-00"]


@pytest.mark.req("F206", "FA57")
def test_share_goes_to_the_fullest_gpu_that_fits_or_the_emptiest_when_spreading():
    used = [
        holds("a", 1, units=300),
        holds("a", 2, units=600, allocation="b"),
        holds("a", 3, units=300, allocation="c"),
    ]
    node = a_gpu_node("a", 5)
    assert assigned(Ask("gpu", 1, 500), nodes=[node], claims=used) == ["gpu-01"]
    assert assigned(Ask("gpu", 1, 500), nodes=[node], claims=used, policy=SPREAD) == ["gpu-00"]


def test_partly_booked_gpu_is_unavailable_to_a_whole_gpu_request():
    assert assigned(gpus(1), nodes=[a_gpu_node("a", 2)], claims=[holds("a", 0, units=1)]) == ["gpu-01"]


def test_unhealthy_gpu_does_not_affect_the_others():
    assert assigned(gpus(2), nodes=[a_gpu_node("a", 3, sick=(1,))]) == ["gpu-00", "gpu-02"]


def test_selector_shortage_also_reports_the_unfiltered_count():
    node = a_gpu_node("a", 4, gpuModel="H100")
    result = assigned(gpus(2, "gpuModel = H200"), nodes=[node])
    assert result == "no node fits: 1 node has 0 gpu free where gpuModel = H200, 2 needed (4 free in total)"
    result = assigned(Ask("gpu", 1, 500, parse_devices("gpumodel = H100")), nodes=[node], claims=[holds("a", 0)])
    assert result == (
        "no node fits: 1 node has 0 gpu free where gpumodel = H100, 0.5 needed (1 free in total); "
        'no gpu or node in the pool has the key "gpumodel" (did you mean gpuModel?)'
    )
    long = assigned(gpus(1, f"gpuModel in (x, {'y' * 5000})"), nodes=[node])
    assert len(long) < 300


def test_competing_requests_are_all_satisfied():
    """The first request could use either GPU, so it leaves the only matching GPU to the second."""
    devices = [DeviceView("a", "gpu", (("model", "x"),)), DeviceView("b", "gpu", (("model", "y"),))]
    node = a_node("a", board=node_devices(devices))
    assert assigned(gpus(1), gpus(1, "model = x"), nodes=[node]) == ["b", "a"]
    result = assigned(gpus(1, "model = x"), gpus(1, "model = x"), nodes=[node])
    assert result == "no node fits: 1 node has 0 gpu free, 1 needed"


def test_job_books_only_its_own_devices_but_the_whole_group_must_fit():
    node = a_gpu_node("a", 4)
    assert assigned(gpus(2), group_devices=(gpus(2),), nodes=[node]) == ["gpu-00", "gpu-01"]
    assert "has 1 gpu free, 2 needed" in assigned(gpus(2), group_devices=(gpus(2),), nodes=[a_gpu_node("a", 3)])


def test_booking_of_a_missing_gpu_is_ignored():
    assert assigned(gpus(2), nodes=[a_gpu_node("a", 2)], claims=[holds("a", 7)]) == ["gpu-00", "gpu-01"]


@pytest.mark.req("P89", "P90", "P91")
@pytest.mark.parametrize(
    ("links", "numa", "chosen"),
    [
        ({(17, 18): "NV4", (18, 19): "NV4", (17, 19): "NV4"}, (0,) * 20, (17, 18, 19)),
        ({(2, 9): "PIX", (9, 11): "PIX", (2, 11): "PIX", (2, 3): "NV2"}, (0,) * 20, (2, 9, 11)),
        ({}, (0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 4, 12, 13, 14, 4, 16, 17, 18, 19), (4, 11, 15)),
    ],
)
def test_beyond_sixteen_candidates_a_set_is_grown_from_every_seed(links, numa, chosen):
    """Devices are added by their worst link to the set. Ties prefer the seed's NUMA node."""
    every = dict.fromkeys(combinations(range(20), 2), "SYS") | links
    layout = gpu_inventory(20, links=every, numa=numa).layout
    assert pick_devices(layout, (1 << 20) - 1, 3) == chosen


def grown(layout, mask, count, limits, seed):
    """Reference implementation: grow the set one device at a time."""
    chosen = [seed]
    while len(chosen) < count:
        candidates = [
            a_device
            for a_device in bits(mask)
            if a_device not in chosen and within_limits(sum(1 << a for a in (*chosen, a_device)), limits)
        ]
        if not candidates:
            return None
        nearest = {a_device: min(layout.links[a_device][other] for other in chosen) for a_device in candidates}
        chosen.append(min(candidates, key=lambda at: (-nearest[at], layout.numa[at] != layout.numa[seed], at)))
    return tuple(sorted(chosen))


def test_greedy_search_matches_the_reference_implementation():
    draw = Random(7)
    for _ in range(40):
        link_types = draw.choice((("SYS",), ("NV4", "SYS"), ("NV1", "PIX", "PHB", "?")))
        links = {pair: draw.choice(link_types) for pair in combinations(range(20), 2)}
        layout = gpu_inventory(20, links=links, numa=[draw.choice((0, 1, None)) for _ in range(20)]).layout
        mask, count = (1 << 20) - 1 - (1 << draw.randrange(20)), draw.randint(2, 9)
        limits = tuple((draw.getrandbits(20), draw.randint(0, 6)) for _ in range(draw.choice((0, 1, 3))))
        seeds = (grown(layout, mask, count, limits, seed) for seed in bits(mask) if within_limits(1 << seed, limits))
        full = [some for some in seeds if some is not None]
        if full:
            best = min(full, key=lambda some: (-worst_link(layout, some), count_numa_nodes(layout, some), some))
            assert pick_devices(layout, mask, count, limits) == best


def test_large_device_count_is_handled_quickly():
    layout = gpu_inventory(512, links="?", numa=[at % 2 for at in range(512)]).layout
    assert pick_devices(layout, (1 << 512) - 1, 200) == tuple(at for at in range(512) if layout.numa[at] == 0)[:200]


@pytest.mark.req("PA14")
def test_up_to_sixteen_candidates_the_pick_is_the_best_of_all_sets():
    """Includes a case where the greedy search misses the optimum."""
    link_types = ("SYS", "NODE", "PHB", "PXB", "PIX", "NV1")
    for seed in range(40):
        drawn = {
            pair: link_types[(seed * 7 + pair[0] * 13 + pair[1] * 31 + pair[0] * pair[1] * (seed + 3)) % 6]
            for pair in combinations(range(8), 2)
        }
        layout = gpu_inventory(8, links=drawn, numa=(0, 0, 0, 0, 1, 1, 1, 1)).layout
        best = min(
            combinations(range(8), 4),
            key=lambda some: (-worst_link(layout, some), count_numa_nodes(layout, some), some),
        )
        assert pick_devices(layout, 255, 4) == best


def test_exact_search_limit_is_sixteen():
    assert MAX_EXHAUSTIVE_CANDIDATES == 16


def test_identical_machines_share_their_layout():
    first, second = gpu_inventory(8, name="x"), gpu_inventory(8, name="y")
    assert first != second
    assert first.layout is second.layout
    assert first == gpu_inventory(8, name="x")


def test_device_booking_on_a_node_without_devices_is_ignored():
    assert (
        assigned(
            nodes=[a_node("a")], claims=[Claim("c", "a", "default/x.primary.y", Amounts(1), devices=(("g", 1000),))]
        )
        == []
    )


PAIRS = {(a, b): "NV4" if a // 2 == b // 2 else "PHB" for a, b in combinations(range(4), 2)}


@pytest.mark.parametrize("search", [plan, place])
@pytest.mark.parametrize(
    ("links", "on_b", "expected"),
    [
        pytest.param(PAIRS, (0,), ("b", "gpu-01"), id="the free half of a pair on an emptier node"),
        pytest.param(PAIRS, (), ("a", "gpu-02"), id="the fullest node if every choice splits a pair"),
        pytest.param("NV18", (0,), ("a", "gpu-02"), id="the fullest node if a switch links all GPUs"),
    ],
)
def test_a_single_gpu_keeps_linked_pairs_whole_across_nodes(search, links, on_b, expected):
    nodes = (a_gpu_node(name, 4, links=links) for name in "ab")
    fleet = a_fleet(*nodes, claims=[holds("a", 0, 1), holds("b", *on_b)])
    placed = search(a_request(devices=(gpus(),)), fleet, ONE_TIER).outcome
    assert (placed.node, placed.devices[0].id) == expected


@pytest.mark.parametrize("count", [1, 2, 3])
def test_devices_of_another_class_do_not_change_a_gpu_placement(count):
    views = [DeviceView(f"gpu-{index:02}", "gpu", numa=index // 2, position=index) for index in range(4)]
    links = {(f"gpu-{a:02}", f"gpu-{b:02}"): link for (a, b), link in PAIRS.items()}
    discovered = [DeviceView("capture-1", "capture", numa=1), DeviceView("render-1", "render")]

    def ranked(devices):
        fleet = a_fleet(a_node("a", board=node_devices(devices, links)), claims=[holds("a", 0)])
        return plan(a_request(devices=(gpus(count),)), fleet, ONE_TIER)

    assert ranked(views + discovered) == ranked(views)


def test_aliases_match_unless_a_label_has_their_key():
    attributes = {"gpuProduct": "H100-SXM5-80GB", "gpuModel": "H100", "migCapable": "true"}
    ask = gpus(1, "gpu.product = H100-SXM5-80GB, gpu.model = H100, mig.capable = true, numaNode = 1")
    assert assigned(ask, nodes=[a_gpu_node("a", 2, numa=(0, 1), **attributes)]) == ["gpu-01"]
    labelled = a_gpu_node("a", 2, numa=(0, 1), labels={"mig.capable": "false"}, **attributes)
    assert assigned(ask, nodes=[labelled]).endswith("1 needed (2 free in total)")


@pytest.mark.parametrize(
    ("selector", "ending"),
    [
        ("fabric.domian", 'has the key "fabric.domian" (did you mean fabric.domain?)'),
        ("xyz > 1", 'has the key "xyz"'),
        ("fabric.domain = f2, !xyz", "(1 free in total)"),
    ],
)
def test_a_key_is_unknown_only_if_it_is_required_and_no_node_has_it(selector, ending):
    nodes = [a_gpu_node("a", 1), a_gpu_node("b", 1, labels={"fabric.domain": "f1"})]
    assert assigned(gpus(1, selector), nodes=nodes).endswith(ending)
