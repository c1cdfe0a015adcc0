"""The nodes of a pool in buckets: nodes of one class with equal amounts, ordered by how well a request packs."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from heapq import merge
from itertools import chain, groupby
from typing import TYPE_CHECKING, Any

from rmctl.placement.amounts import SCALE, Figures, fullness
from rmctl.placement.claims import device_amounts, devices_on
from rmctl.placement.devices.matching import NEUTRAL
from rmctl.placement.index.classes import BucketKey, NodeClass
from rmctl.placement.index.packing import Blend
from rmctl.placement.node import NodeView
from rmctl.placement.plugins.interface import PluginRun
from rmctl.placement.request import Request, spoken_to
from rmctl.placement.wording import port_in_use, refused_by, used_exclusively

if TYPE_CHECKING:
    from rmctl.placement.index.bookings import Calendar

HELD_BY = "\0"
"""In a bucket key, marks the owner that has the node to itself. Its wording depends on the project that asks."""
MOST_ORDERS = 32
MOST_REMEMBERED = 8192
MOST_COUNTS = 32
MOST_MOVES = 4096
RUN = 512


class BucketIndex:
    """All nodes of a pool, for requests that ask for the same kinds of resources, the same devices, and maybe ports.

    `like` is one of these requests if they ask for devices: except for their windows, all of them get the same.
    """

    __slots__ = ("_asks", "_like", "calendar", "classes", "moves", "ports", "refusal_counts", "where")

    def __init__(self, asks: tuple[bool, bool, bool], ports: tuple[str, ...], like: Request | None = None) -> None:
        self._asks = asks
        self._like = like
        self.ports = ports
        self.calendar: Calendar | None = None
        """Nodes whose devices are booked for a time, if devices are asked for. These nodes are in no bucket."""
        self.classes: dict[NodeClass, ClassBuckets] = {}
        self.where: dict[str, tuple[NodeClass, BucketKey]] = {}
        """The bucket of each node."""
        self.refusal_counts: dict[Hashable, Any] = {}
        """Counts of refused nodes by kind of request. Each count knows how many of the moves it includes."""
        self.moves: list[tuple[NodeClass, BucketKey, int]] = []
        """Changes of bucket sizes by 1 or -1, since the first count was made."""

    def place(self, node: NodeView, group: NodeClass) -> None:
        """Put a node into its bucket, or move it there."""
        if node.timed and not node.odd and node.board is not None and self._like is not None:
            self._put_in_calendar(node, group)
            return
        if self.calendar is not None:
            self.calendar.drop(node.name)
        name, bucket = node.name, (group, self._key(node))
        old = self.where.get(name)
        if old is not None:
            if old == bucket:
                return
            self.classes[old[0]].take(old[1], name)
            self._record_move(*old, -1)
        class_buckets = self.classes.get(group)
        if class_buckets is None:
            class_buckets = self.classes[group] = ClassBuckets()
        class_buckets.put(bucket[1], name)
        self.where[name] = bucket
        self._record_move(*bucket, 1)

    def remove(self, name: str) -> None:
        """Remove a node if it is there."""
        if self.calendar is not None:
            self.calendar.drop(name)
        self._remove_from_bucket(name)

    def make_room(self) -> None:
        """Forget all counts if there is no room for another one."""
        if len(self.refusal_counts) >= MOST_COUNTS:
            self._forget_counts()

    def _put_in_calendar(self, node: NodeView, group: NodeClass) -> None:
        from rmctl.placement.index.bookings import Calendar, NodeWithoutDevices  # noqa: PLC0415  numpy loads slowly

        assert self._like is not None
        assert self._like.want is not None
        self._remove_from_bucket(node.name)
        if self.calendar is None:
            self.calendar = Calendar(self._like.want)
        facts = NodeWithoutDevices(group, self._port_refusal(node), _exclusive_use(node), *self._amounts(node))
        self.calendar.put(node, facts)

    def _remove_from_bucket(self, name: str) -> None:
        old = self.where.pop(name, None)
        if old is not None:
            self.classes[old[0]].take(old[1], name)
            self._record_move(*old, -1)

    def _record_move(self, group: NodeClass, key: BucketKey, by: int) -> None:
        if self.refusal_counts:
            self.moves.append((group, key, by))
            if len(self.moves) > MOST_MOVES:
                self._forget_counts()

    def _forget_counts(self) -> None:
        self.refusal_counts.clear()
        self.moves.clear()

    def _key(self, node: NodeView) -> BucketKey:
        capacity, claimed = self._amounts(node)
        refusal, topology = self._port_refusal(node), NEUTRAL
        if self._like is not None:
            found = devices_on(self._like, node, binpack=True)
            if found.filter:
                refusal = refusal or found.reason
            else:
                in_use, atoms = device_amounts(self._like, node)
                capacity, claimed, topology = capacity + atoms, claimed + in_use, found.score
        return refusal or _exclusive_use(node), capacity, claimed, topology

    def _amounts(self, node: NodeView) -> tuple[Figures, Figures]:
        """Capacity and use of the resources that are asked for, 0 for the others."""
        vcpu, cores, memory = self._asks
        has, used = node.capacity, node.used
        return (
            (has[0] if vcpu else 0, has[1] if cores else 0, has[2] if memory else 0),
            (used[0] if vcpu else 0, used[1] if cores else 0, used[2] if memory else 0),
        )

    def _port_refusal(self, node: NodeView) -> str:
        port = next((port for port in self.ports if port in node.taken_ports), None)
        return "" if port is None else port_in_use(port)


def _exclusive_use(node: NodeView) -> str:
    return HELD_BY + min(node.holders) if node.holders else ""


def refusal_of(key: BucketKey, request: Request) -> str:
    """The reason that refuses every node of a bucket, as worded for this request; empty if there is none."""
    refusal = key[0]
    return used_exclusively(spoken_to(request, refusal[1:])) if refusal.startswith(HELD_BY) else refusal


class ClassBuckets:
    """The buckets of one class of nodes."""

    __slots__ = ("buckets", "orders", "size")

    def __init__(self) -> None:
        self.size = 0
        self.buckets: dict[BucketKey, SortedNames] = {}
        self.orders: dict[tuple[Figures, bool, Blend | None], BucketOrder] = {}

    def first(
        self,
        asked: Figures,
        exclusion: ExclusionCheck | None,
        *,
        binpack: bool,
        blend: Blend | None = None,
        at_least: int = 0,
    ) -> tuple[int, str] | None:
        """Measure and name of the best node; None if no node has room and a measure of `at_least`."""
        best: str | None = None
        worst = -at_least
        excludes = None if exclusion is None else exclusion.excludes
        for negated, _, bucket in self.order(asked, binpack=binpack, blend=blend).rows:
            if negated > worst:
                break
            head = bucket.head
            if best is not None and head >= best:
                continue
            name = head if exclusion is None or excludes is None or not excludes(head) else exclusion.first(bucket)
            if name is not None and (best is None or name < best):
                best, worst = name, negated
        return None if best is None else (-worst, best)

    def ranked(
        self, asked: Figures, exclusion: ExclusionCheck | None, *, binpack: bool, blend: Blend | None = None
    ) -> Iterator[tuple[int, str]]:
        """Measure and name of all nodes with room, the best first."""
        for negated, rows in groupby(self.order(asked, binpack=binpack, blend=blend).rows, key=lambda row: row[0]):
            names = merge(*(bucket for _, _, bucket in rows))
            found = ((-negated, name) for name in names)
            yield from found if exclusion is None else exclusion.remaining(found)

    def order(self, asked: Figures, *, binpack: bool, blend: Blend | None) -> BucketOrder:
        found = self.orders.get((asked, binpack, blend))
        if found is None:
            if len(self.orders) >= MOST_ORDERS:
                self.orders.clear()
            found = self.orders[asked, binpack, blend] = BucketOrder(asked, binpack=binpack, blend=blend)
            for key, bucket in self.buckets.items():
                found.add(key, bucket)
        return found

    def put(self, key: BucketKey, name: str) -> None:
        self.size += 1
        bucket = self.buckets.get(key)
        if bucket is None:
            bucket = self.buckets[key] = SortedNames((name,))
            for order in self.orders.values():
                order.add(key, bucket)
        else:
            bucket.add(name)

    def take(self, key: BucketKey, name: str) -> None:
        self.size -= 1
        bucket = self.buckets[key]
        bucket.remove(name)
        if not bucket:
            del self.buckets[key]
            for order in self.orders.values():
                order.remove(key)


class BucketOrder:
    """The buckets with room for one set of amounts: the best packing measure first, ties by key."""

    __slots__ = ("_remembered", "asked", "binpack", "blend", "rows")

    def __init__(self, asked: Figures, *, binpack: bool, blend: Blend | None = None) -> None:
        self.asked = asked
        self.binpack = binpack
        self.blend = blend
        self.rows: list[tuple[int, BucketKey, SortedNames]] = []
        """The measure, negated; the key; the bucket."""
        self._remembered: dict[BucketKey, int | None] = {}

    def add(self, key: BucketKey, bucket: SortedNames) -> None:
        measure = self.measure(key)
        if measure is not None:
            insort(self.rows, (-measure, key, bucket))

    def remove(self, key: BucketKey) -> None:
        measure = self.measure(key)
        if measure is not None:
            del self.rows[bisect_left(self.rows, (-measure, key))]  # the shorter tuple sorts before its bucket's row

    def measure(self, key: BucketKey) -> int | None:
        """The packing criterion for all nodes of a bucket, or its blend with topology; None without room."""
        remembered = self._remembered
        if key not in remembered:
            if len(remembered) >= MOST_REMEMBERED:
                remembered.clear()
            remembered[key] = self._measure(*key)
        return remembered[key]

    def _measure(self, refusal: str, capacity: Figures, used: Figures, topology: int) -> int | None:
        amounts = zip(self.asked, used, capacity, strict=True)
        if refusal or any(want and taken + want > most for want, taken, most in amounts):
            return None
        full = fullness(self.asked, used, capacity)
        packing = full if self.binpack else SCALE - full
        return packing if self.blend is None else self.blend.measure(packing, topology)


class SortedNames:
    """A sorted set of names, kept in runs of which none is empty."""

    __slots__ = ("_firsts", "runs")

    def __init__(self, names: Iterable[str] = ()) -> None:
        ordered = sorted(set(names))
        self.runs = [ordered[at : at + RUN] for at in range(0, len(ordered), RUN)]
        self._firsts = [run[0] for run in self.runs]

    def add(self, name: str) -> None:
        """Add a name that is not there yet."""
        if not self.runs:
            self.runs.append([name])
            self._firsts.append(name)
            return
        at = self._run_of(name)
        run = self.runs[at]
        insort(run, name)
        if len(run) > 2 * RUN:
            self.runs[at : at + 1] = [run[:RUN], run[RUN:]]
            self._firsts.insert(at + 1, run[RUN])
        self._firsts[at] = self.runs[at][0]

    def remove(self, name: str) -> None:
        """Remove a name that is there."""
        at = self._run_of(name)
        run = self.runs[at]
        del run[bisect_left(run, name)]
        if run:
            self._firsts[at] = run[0]
        else:
            del self.runs[at], self._firsts[at]

    @property
    def head(self) -> str:
        """The first name of a set that is not empty."""
        return self._firsts[0]

    def __len__(self) -> int:
        return sum(map(len, self.runs))

    def __bool__(self) -> bool:
        return bool(self.runs)

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self.runs)

    def _run_of(self, name: str) -> int:
        at = bisect_left(self._firsts, name)
        return at if at < len(self._firsts) and self._firsts[at] == name else max(at - 1, 0)


class ExclusionCheck:
    """Whether a node with room must not be used: it is in `skip`, has a port in use, or a plugin refuses it.

    `holding` has the nodes by the port that is in use there, `filters` are those of plugins.
    """

    __slots__ = ("blocked", "excludes", "filters", "members", "ports", "request", "skip", "taken")

    def __init__(
        self,
        request: Request,
        skip: frozenset[str],
        ports: Iterable[str],
        holding: Mapping[str, AbstractSet[str]],
        members: Mapping[str, NodeView],
        filters: PluginRun | None,
    ) -> None:
        self.request = request
        self.filters = filters
        self.skip = skip
        self.ports = frozenset(ports)
        self.taken = [holding[port] for port in self.ports if port in holding]
        self.members = members
        self.blocked = 0
        """How many nodes with room were passed over."""
        sets = [names for names in (skip, *self.taken) if names]
        self.excludes: Callable[[object], bool] = sets[0].__contains__ if len(sets) == 1 and filters is None else self
        """This check, or the quicker look into the only set that matters."""

    def __call__(self, name: object) -> bool:
        if name in self.skip or any(name in names for names in self.taken):
            return True
        return self.filters is not None and self.plugin_reason(str(name)) is not None

    def first(self, names: SortedNames) -> str | None:
        """The first name that is not excluded."""
        excludes = self.excludes
        for run in names.runs:
            for at, name in enumerate(run):
                if not excludes(name):
                    self.blocked += at
                    return name
            self.blocked += len(run)
        return None

    def remaining(self, names: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str]]:
        """The rows whose names are not excluded."""
        return (row for row in names if not self.excludes(row[1]))

    def nodes_with_port_in_use(self) -> set[str]:
        return set().union(*self.taken)

    def port_reason(self, name: str) -> str | None:
        in_use = self.members[name].taken_ports
        if self.ports.isdisjoint(in_use):
            return None
        self.blocked += 1
        return port_in_use(next(port for port in self.request.asked_ports if port in in_use))

    def plugin_reason(self, name: str) -> str | None:
        refused = None if self.filters is None else self.filters.refusal(self.request, self.members[name])
        return None if refused is None else refused_by(*refused)
