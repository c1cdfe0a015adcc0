"""Selects among matching devices, preferring the best links, then the fewest NUMA nodes, then the lowest ids.

A job that needs one device gets the device with the fewest fast links to other free devices, which keeps
well-connected sets available for other jobs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import reduce
from itertools import accumulate, combinations
from operator import or_

from rmctl.placement.devices.topology import LINKS, NV, Topology

MAX_EXHAUSTIVE_CANDIDATES = 16
"""With up to this many candidate devices, every possible set is compared. With more, a greedy search is used."""
SelectionLimits = tuple[tuple[int, int], ...]
"""Pairs of (device bitmask, maximum number of those devices to take). They leave enough devices for other asks."""
SetRequest = tuple[int, int]
"""A request for a set of devices, as (bitmask of candidate devices, number of devices needed)."""


def pick_devices(layout: Topology, mask: int, count: int, limits: SelectionLimits = ()) -> tuple[int, ...]:
    """Return the indexes of the best `count` devices among the candidates in the bitmask.

    The caller must ensure that at least one such set satisfies the limits.
    """
    key = ("pick", mask, count, limits)
    picked: tuple[int, ...] | None = layout.memo.get(key)
    if picked is None:
        picked = layout.memo[key] = _pick_best(layout, mask, count, limits)
    return picked


def _pick_best(layout: Topology, mask: int, count: int, limits: SelectionLimits) -> tuple[int, ...]:
    devices = tuple(bits(mask))
    if len(devices) == count:
        return devices
    if count == 1:
        eligible = [device for device in devices if within_limits(1 << device, limits)]
        return (min(eligible, key=lambda device: (broken_links(layout, device, mask), device)),)
    if len(devices) <= MAX_EXHAUSTIVE_CANDIDATES:
        sets = (subset for subset in combinations(devices, count) if not limits or within_limits(_mask(subset), limits))
        return min(sets, key=lambda subset: (-worst_link(layout, subset), count_numa_nodes(layout, subset), subset))
    return _best_grown_set(layout, mask, count, limits)


def _best_grown_set(layout: Topology, mask: int, count: int, limits: SelectionLimits) -> tuple[int, ...]:
    """Search greedily: build one set starting from each candidate device, and return the best of those sets."""
    nodes, links = list(numa_nodes(layout).values()), links_by_quality(layout)
    nearest = min(rank for device in bits(mask) for rank, others in enumerate(links[device]) if others & mask)
    best, worst, best_numa_count = 0, len(LINKS), 0
    for seed in bits(mask):
        grown = _grow_set(layout, mask, count, seed, limits, worst) if within_limits(1 << seed, limits) else None
        if grown is None or grown[0] == best:
            continue
        subset, link = grown
        numa_count = sum(1 for node in nodes if node & subset)
        if (link, numa_count) < (worst, best_numa_count) or (
            (link, numa_count) == (worst, best_numa_count) and _has_lower_ids(subset, best)
        ):
            best, worst, best_numa_count = subset, link, numa_count
            if worst == nearest and _is_optimal(mask, count, nodes, best, best_numa_count):
                break
    return tuple(bits(best))


def _grow_set(
    layout: Topology, mask: int, count: int, seed: int, limits: SelectionLimits, max_rank: int
) -> tuple[int, int] | None:
    """Build a set of devices, starting from the device `seed` and repeatedly adding the best-connected candidate.

    Ties go to devices on the same NUMA node as the seed. Returns the set as a bitmask, and the rank of its slowest
    link, where 0 is the fastest. Returns None if the set cannot reach `count` devices, or if it would need a link whose
    rank exceeds `max_rank`.
    """
    links, home_numa = links_by_quality(layout), numa_nodes(layout)[layout.numa[seed]]
    subset, worst, last = 0, 0, seed
    reachable = [mask] * len(links[seed])
    remaining, exhausted = dict(limits), reduce(or_, (limit_mask for limit_mask, limit in limits if not limit), 0)
    while True:
        subset |= 1 << last
        for limit_mask in [limit_mask for limit_mask in remaining if limit_mask >> last & 1]:
            remaining[limit_mask] -= 1
            if not remaining[limit_mask]:
                exhausted |= limit_mask
        if subset.bit_count() == count:
            return subset, worst
        reachable = [reach & neighbors for reach, neighbors in zip(reachable, links[last], strict=True)]
        rank, eligible = next(
            ((rank, reach & ~exhausted) for rank, reach in enumerate(reachable) if reach & ~exhausted), (len(LINKS), 0)
        )
        worst = max(worst, rank)
        if worst > max_rank or not eligible:
            return None
        eligible = eligible & home_numa or eligible
        last = (eligible & -eligible).bit_length() - 1


def _is_optimal(mask: int, count: int, nodes: list[int], best: int, numa_count: int) -> bool:
    """Return True if the search can stop, because no other set of candidates can beat the best set so far.

    The caller has checked that its links are the fastest available, so a better set would have to span fewer NUMA
    nodes, or the same number with lower device ids.
    """
    sizes = sorted(((mask & node).bit_count() for node in nodes), reverse=True)
    if numa_count > next(needed for needed, total in enumerate(accumulate(sizes), 1) if total >= count):
        return False
    home = next(node for node in nodes if node & best) if numa_count == 1 else mask
    lower = mask & ~best & ((1 << best.bit_length()) - 1)
    return not lower & (home | ((best & -best) - 1))


def _has_lower_ids(first: int, second: int) -> bool:
    """Return True if the first of two equally sized sets has the lower ids."""
    difference = first ^ second
    return bool(difference & -difference & first)


def pick_linked_sets(
    layout: Topology, requests: Sequence[SetRequest], limits: SelectionLimits
) -> list[tuple[int, ...]] | None:
    """Return an NVLink-connected set for each request, or None if the requests cannot all be satisfied.

    Earlier requests get the better sets: fewer NUMA nodes, then lower ids. The limits apply to all sets combined.
    """
    neighbors, dead_ends = nvlink_neighbours(layout), set[tuple[int, int]]()
    taken, chosen = 0, []
    for index, (mask, count) in enumerate(requests):
        sets = [(subset, tuple(bits(subset))) for subset in _linked_sets(neighbors, mask & ~taken, count)]
        sets.sort(key=lambda candidate: (count_numa_nodes(layout, candidate[1]), candidate[1]))
        remaining = requests[index + 1 :]
        best = next(
            (
                candidate
                for candidate in sets
                if _can_pick(neighbors, remaining, taken | candidate[0], limits, dead_ends)
            ),
            None,
        )
        if best is None:
            return None
        taken |= best[0]
        chosen.append(best[1])
    return chosen


def _can_pick(
    neighbors: list[int],
    requests: Sequence[SetRequest],
    taken: int,
    limits: SelectionLimits,
    dead_ends: set[tuple[int, int]],
) -> bool:
    """Return True if the requests can be satisfied without the taken devices. `dead_ends` memoizes failures."""
    if not within_limits(taken, limits):
        return False
    if not requests:
        return True
    if (len(requests), taken) in dead_ends:
        return False
    mask, count = requests[0]
    if any(
        _can_pick(neighbors, requests[1:], taken | subset, limits, dead_ends)
        for subset in _linked_sets(neighbors, mask & ~taken, count)
    ):
        return True
    dead_ends.add((len(requests), taken))
    return False


def _linked_sets(neighbors: list[int], mask: int, count: int, subset: int = 0) -> Iterator[int]:
    """Yield every set of `count` candidates that are linked to each other and to the devices in `subset`."""
    if count == 0:
        yield subset
        return
    while mask.bit_count() >= count:
        low = mask & -mask
        mask ^= low
        yield from _linked_sets(neighbors, mask & neighbors[low.bit_length() - 1], count - 1, subset | low)


def within_limits(subset: int, limits: SelectionLimits) -> bool:
    return all((subset & mask).bit_count() <= limit for mask, limit in limits)


def broken_links(layout: Topology, device: int, free: int) -> tuple[int, ...]:
    """Count the links between this device and other free devices, which would become unusable if it were taken.

    There is one count per link quality, fastest first, and each count includes all faster links.
    """
    return tuple((neighbors & free).bit_count() for neighbors in links_by_quality(layout)[device])


def worst_link(layout: Topology, devices: Sequence[int]) -> int:
    """Return the slowest link between any two of the devices, as an index into LINKS. A single device counts as NV."""
    links = layout.links
    return min((links[a][b] for a, b in combinations(devices, 2)), default=NV)


def count_numa_nodes(layout: Topology, devices: Sequence[int]) -> int:
    """Count the NUMA nodes that the devices span. All devices with an unknown NUMA node count as one node."""
    return len({layout.numa[device] for device in devices})


def numa_nodes(layout: Topology) -> Mapping[int | None, int]:
    """Return a device bitmask per NUMA node. All devices with an unknown NUMA node share one entry."""
    masks: dict[int | None, int] | None = layout.memo.get("numa")
    if masks is None:
        masks = {}
        for device, node in enumerate(layout.numa):
            masks[node] = masks.get(node, 0) | 1 << device
        layout.memo["numa"] = masks
    return masks


def links_by_quality(layout: Topology) -> Sequence[tuple[int, ...]]:
    """Return each device's neighbors, grouped by the quality of the link to them.

    Each device has one bitmask per link quality, fastest first. A bitmask contains the devices that are connected by a
    link of at least that quality.
    """
    masks: list[tuple[int, ...]] | None = layout.memo.get("near")
    if masks is None:
        qualities = sorted({link for row in layout.links for link in row} | {NV}, reverse=True)
        masks = layout.memo["near"] = [
            _group_by_quality(row, device, qualities) for device, row in enumerate(layout.links)
        ]
    return masks


def _group_by_quality(row: tuple[int, ...], device: int, qualities: list[int]) -> tuple[int, ...]:
    masks = dict.fromkeys(qualities, 0)
    for other, link in enumerate(row):
        if other != device:
            masks[link] |= 1 << other
    return tuple(accumulate((masks[quality] for quality in qualities), or_))


def nvlink_neighbours(layout: Topology) -> list[int]:
    """Return, for each device, a bitmask of the devices connected to it by NVLink."""
    masks: list[int] | None = layout.memo.get("joined")
    if masks is None:
        masks = layout.memo["joined"] = [
            sum(1 << other for other, link in enumerate(row) if link == NV and other != device)
            for device, row in enumerate(layout.links)
        ]
    return masks


def bits(mask: int) -> Iterator[int]:
    while mask:
        low = mask & -mask
        yield low.bit_length() - 1
        mask ^= low


def _mask(devices: Sequence[int]) -> int:
    return sum(1 << device for device in devices)
