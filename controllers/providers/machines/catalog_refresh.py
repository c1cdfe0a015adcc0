"""The background task that keeps the catalogs of elastic tiers up to date.

Every server on a shared store runs it without a lease. This is safe because the calls are read-only and each result
is merged with the stored catalog on write. The first server to store a result postpones the refresh for all of them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import structlog

from rmctl.controllers.providers.machines.catalog_fetch import Lookup, look_up, memory_of, merge, with_reported_memory
from rmctl.controllers.providers.machines.catalog_source import CatalogSource
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.retry import exponential_delay
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool, Tier
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.resources.tier_catalog import TierCatalog, query_of
from rmctl.store import catalogs, events, queue, resources
from rmctl.store.catalogs import StoredCatalog
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.notifications import ResourceWritten
from rmctl.store.store import Store, notifications_of

log = structlog.get_logger("rmctl.machines")
REFRESH_SECONDS = 3600.0
FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS = 5.0, 600.0
AWAITED_RETRIES = 2
"""How many retries of a subnet lookup delay launches. An instance launched without it may land in the wrong zone."""
MAX_JITTER = 0.01
"""The maximum fraction added to each delay, so that servers rarely refresh concurrently."""
STORE_RETRY_SECONDS = 1.0


class CatalogRefresh:
    """Runs one task per provider, so that an unresponsive provider does not delay the others."""

    def __init__(self, store: Store, environment: Environment, sources: Sequence[CatalogSource]) -> None:
        self._store = store
        self._environment = environment
        self._sources = {source.provider: source for source in sources}
        self._tried: dict[tuple[str, str], int] = {}
        """The pool generation at this server's last refresh, keyed by pool uid and tier."""
        self._reports: set[tuple[object, ...]] = set()
        """The distinct memory reports seen so far, so that identical nodes trigger the task only once."""
        self._stopping = False
        self._tasks = [
            PeriodicTask(environment, f"catalog-{name}", partial(self._refresh_with_jitter, name), STORE_RETRY_SECONDS)
            for name in self._sources
        ]

    def start(self) -> None:
        if self._sources:
            self._store.subscribe(self._on_commit)
        for task in self._tasks:
            task.start(immediately=True)

    def stop(self) -> None:
        self._stopping = True
        for task in self._tasks:
            task.stop()

    def refresh(self, provider: str) -> float:
        """Refresh each of the provider's catalogs that is due, and return the seconds until the next refresh.

        Raises Failed if the store cannot be updated.
        """
        source = self._sources[provider]
        with self._store.read() as tx:
            pools = [pool for pool in resources.list_all(tx, "pool") if isinstance(pool, Pool)]
            stored = {pool.name: {row.tier: row for row in catalogs.list_current(tx, pool.name)} for pool in pools}
        due = [self._environment.now() + REFRESH_SECONDS]
        for pool in pools:
            if _unneeded(pool, stored[pool.name]):
                self._store.write(partial(_drop_unneeded, ref=pool.ref))
            for tier in pool.spec.tiers:
                if tier.kind == provider and not self._stopping:
                    due += self._refresh_tier(source, pool, tier, stored[pool.name].get(tier.name))
        return max(min(due) - self._environment.now(), 0.0)

    def preview(self, pool: Pool) -> Mapping[str, TierCatalog]:
        """Look up the catalogs that a pool would get if it were applied, without storing them."""
        previewed = {}
        for tier in pool.spec.tiers:
            source = self._sources.get(tier.kind)
            query = None if source is None else query_of(tier, source.region)
            if source is None or query is None:
                continue
            with self._store.read() as tx:
                previous = _catalog_of(catalogs.find(tx, pool.name, tier.name))
            if previous.query != query:
                previewed[tier.name] = merge(look_up(source, query, previous, self._environment.now()), previous)
        return previewed

    def _refresh_with_jitter(self, provider: str) -> float:
        return self.refresh(provider) * (1 + MAX_JITTER * self._environment.random().random())

    def _refresh_tier(self, source: CatalogSource, pool: Pool, tier: Tier, stored: StoredCatalog | None) -> list[float]:
        """Refresh the tier's catalog if needed.

        Returns a list that holds the time of the next refresh, or an empty list if the tier does not use a catalog.
        """
        query, now = query_of(tier, source.region), self._environment.now()
        if query is None:
            return []
        # Retry early after a server restart or a pool change, since either may have fixed the failure.
        is_retry = stored is not None and stored.failures and self._tried.get((pool.uid, tier.name)) != pool.generation
        if stored is None or stored.catalog.query != query or is_retry or _is_due(stored, now):
            lookup = look_up(source, query, _catalog_of(stored), now)
            for problem in lookup.problems.values():
                log.warning("cannot refresh a catalog", pool=pool.name, tier=tier.name, error=problem)
            due = self._store.write(partial(_store_lookup, ref=pool.ref, tier=tier.name, lookup=lookup))
            self._tried[pool.uid, tier.name] = pool.generation
            return [due]
        if query.patterns:
            with self._store.read() as tx:
                nodes = _nodes(tx, pool.name, tier.name)
            if with_reported_memory(stored.catalog, nodes).types != stored.catalog.types:
                self._store.write(partial(_store_memory, ref=pool.ref, tier=tier.name, nodes=nodes))
        return [stored.due_at]

    def _on_commit(self, notifications: Sequence[object]) -> None:
        for written in notifications_of(notifications, ResourceWritten):
            match written.resource:
                case Pool() as pool if written.before is None or written.before.generation != pool.generation:
                    self._trigger_tasks()
                case Node() as node if node.spec.instance is not None and (memory := memory_of(node)):
                    spec, image = node.spec, node.spec.instance.machine.image
                    if (report := (spec.pool, spec.tier, spec.instance_type, image, memory)) not in self._reports:
                        self._reports.add(report)
                        self._trigger_tasks()
                case _:
                    pass

    def _trigger_tasks(self) -> None:
        for task in self._tasks:
            task.trigger()


def _is_due(stored: StoredCatalog, now: float) -> bool:
    """Return True if a refresh is due. A due time too far in the future means that the clock was set back."""
    return not 0 < stored.due_at - now < 2 * REFRESH_SECONDS


def _catalog_of(stored: StoredCatalog | None) -> TierCatalog:
    return TierCatalog() if stored is None else stored.catalog


def _store_lookup(tx: Tx, ref: Ref, tier: str, lookup: Lookup) -> float:
    """Store a lookup and return the next refresh time. The lookup is discarded if the tier has since changed."""
    pool = resources.find(tx, ref)
    spec = pool.spec.tier(tier) if isinstance(pool, Pool) else None
    if pool is None or spec is None or query_of(spec, lookup.query.region) != lookup.query:
        return tx.now
    stored = catalogs.find(tx, ref.name, tier)
    previous = _catalog_of(stored)
    catalog = merge(lookup, previous, _nodes(tx, ref.name, tier) if lookup.query.patterns else ())
    if catalog.problems:
        failures = 1 if stored is None or previous.query != lookup.query else stored.failures + 1
        delay = exponential_delay(failures, FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
        refreshed_at = previous.refreshed_at
    else:
        failures, delay, refreshed_at = 0, REFRESH_SECONDS, tx.now
    lacks_zones = "subnets" in lookup.transient and catalog.zones_of(lookup.query.subnets, ()) is None
    retries_subnets = lacks_zones and failures <= AWAITED_RETRIES
    catalog = catalog.model_copy(update={"refreshed_at": refreshed_at, "retries_subnets": retries_subnets})
    _put(tx, ref, StoredCatalog(tier, catalog, tx.now + delay, failures))
    if catalog.image not in ("", previous.image):
        message = f"tier {tier}: {lookup.query.image} resolved to {catalog.image}"
        events.add(tx, ref, pool.uid, Event("ImageResolved", message))
    return tx.now + delay


def _store_memory(tx: Tx, ref: Ref, tier: str, nodes: Sequence[Node]) -> None:
    stored = catalogs.find(tx, ref.name, tier)
    if stored is not None:
        _put(tx, ref, stored._replace(catalog=with_reported_memory(stored.catalog, nodes)))


def _put(tx: Tx, pool: Ref, stored: StoredCatalog) -> None:
    """Store a tier's catalog and enqueue its pool. If the catalog changed, also enqueue the pool's spare pool.

    A changed catalog counts as new capacity, so the pool's pending jobs are retried in backlog order.
    """
    spares = Ref("spare-pool", pool.name)
    if catalogs.put(tx, pool.name, stored) and resources.contains(tx, spares):
        queue.enqueue(tx, spares)
    queue.enqueue(tx, pool)


def _nodes(tx: Tx, pool: str, tier: str) -> list[Node]:
    nodes = (node for node in resources.list_all(tx, "node") if isinstance(node, Node))
    return [node for node in nodes if (node.spec.pool, node.spec.tier) == (pool, tier)]


def _unneeded(pool: Pool, stored: Mapping[str, StoredCatalog]) -> list[str]:
    """Return the tiers that have a stored catalog but were removed or no longer need one."""
    return [name for name in stored if (tier := pool.spec.tier(name)) is None or query_of(tier, "") is None]


def _drop_unneeded(tx: Tx, ref: Ref) -> None:
    pool = resources.find(tx, ref)
    if isinstance(pool, Pool):
        for tier in _unneeded(pool, {stored.tier: stored for stored in catalogs.list_current(tx, ref.name)}):
            catalogs.drop(tx, ref.name, tier)
