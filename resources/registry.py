"""The registry of all resource kinds, both built-in and custom.

A release may add a built-in kind whose name is already used by a definition file. That custom kind is then stored as
`custom-NAME`, and shadows the built-in kind. See `resolve`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

from rmctl.resources import template_references
from rmctl.resources.defaults import pool_of
from rmctl.resources.kind import Group, Kind, Propose
from rmctl.resources.kinds.address import Address, AddressSpec, AddressStatus
from rmctl.resources.kinds.alert import Alert, AlertSpec, AlertStatus
from rmctl.resources.kinds.bundle import Bundle, BundleSpec, BundleStatus
from rmctl.resources.kinds.custom import Defined, DefinedSpec, DefinedStatus
from rmctl.resources.kinds.drain import Drain, DrainSpec, DrainStatus
from rmctl.resources.kinds.edge import Edge, EdgeSpec, EdgeStatus
from rmctl.resources.kinds.interruption import Interruption, InterruptionSpec, InterruptionStatus
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus
from rmctl.resources.kinds.migration import Migration, MigrationSpec, MigrationStatus
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus
from rmctl.resources.kinds.node_service import NodeService, NodeServiceSpec, NodeServiceStatus
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec, ReservationStatus
from rmctl.resources.kinds.route import Route, RouteSpec, RouteStatus
from rmctl.resources.kinds.schedule import Schedule, ScheduleSpec, ScheduleStatus
from rmctl.resources.kinds.spare_pool import SparePool, SparePoolSpec, SparePoolStatus
from rmctl.resources.kinds.template import Template, TemplateSpec, TemplateStatus
from rmctl.resources.kinds.volume import Volume, VolumeSpec, VolumeStatus
from rmctl.resources.kinds.webhook import Webhook, WebhookSpec, WebhookStatus
from rmctl.resources.names import BUILT_IN_PREFIX, CUSTOM_PREFIX, bundle_of

KINDS: tuple[Kind, ...] = (
    Kind.of("pool", Pool, PoolSpec, PoolStatus, group=Group(("node", "bundle", "job"), pool_of)),
    Kind.of("node", Node, NodeSpec, NodeStatus, references=template_references.of_node),
    Kind.of(
        "interruption", Interruption, InterruptionSpec, InterruptionStatus, head_start_seconds=120.0, one_shot=True
    ),
    Kind.of("drain", Drain, DrainSpec, DrainStatus, head_start_seconds=60.0, one_shot=True),
    Kind.of(
        "bundle",
        Bundle,
        BundleSpec,
        BundleStatus,
        omits_final_revision=True,
        references=template_references.of_bundle,
    ),
    Kind.of(
        "node-service", NodeService, NodeServiceSpec, NodeServiceStatus, references=template_references.of_node_service
    ),
    Kind.of(
        "job",
        Job,
        JobSpec,
        JobStatus,
        applied=False,
        unique_generations=True,
        omits_final_revision=True,
        owner_of=bundle_of,
    ),
    Kind.of("volume", Volume, VolumeSpec, VolumeStatus, outlives_owner=True),
    Kind.of("edge", Edge, EdgeSpec, EdgeStatus, caches_list=True),
    Kind.of("address", Address, AddressSpec, AddressStatus, head_start_seconds=120.0),
    Kind.of("route", Route, RouteSpec, RouteStatus, applied=False, caches_list=True, head_start_seconds=120.0),
    Kind.of("reservation", Reservation, ReservationSpec, ReservationStatus, caches_list=True),
    Kind.of("migration", Migration, MigrationSpec, MigrationStatus, one_shot=True),
    Kind.of("template", Template, TemplateSpec, TemplateStatus),
    Kind.of("schedule", Schedule, ScheduleSpec, ScheduleStatus),
    Kind.of("webhook", Webhook, WebhookSpec, WebhookStatus),
    Kind.of("alert", Alert, AlertSpec, AlertStatus),
    Kind.of("spare-pool", SparePool, SparePoolSpec, SparePoolStatus),
)
BUILT_IN = frozenset(kind.name for kind in KINDS)
BY_NAME = {kind.name: kind for kind in KINDS}
BY_CLASS = {kind.resource: kind for kind in KINDS}
"""Maps resource classes to built-in kinds. Custom kinds are omitted because they all share one class."""
BY_PLURAL = {kind.plural: kind for kind in KINDS}
DEFINED_ORDER = 90
SHORT = {"pull-request": ("pr",)}
"""Short names for the kinds that rmctl ships as definition files."""
DEFINITION_SCANNERS: list[Callable[[], None]] = []
"""Callbacks that scan for new definition files. Registered only in a server."""
DEFINITION_DIRECTORY_LISTERS: list[Callable[[], Iterable[Path]]] = []
"""Callbacks that list the definition directories."""
SHADOWED: set[str] = set()
"""The built-in kinds that are shadowed by a definition file. Populated only in a server."""


def kind_named(name: str) -> Kind | None:
    """Like `find_kind`, but scans for new definitions if the name is unknown."""
    kind = find_kind(name)
    if kind is None:
        search_definitions()
        kind = find_kind(name)
    return kind


def find_kind(name: str) -> Kind | None:
    """Look up a kind by its singular, plural or short name, ignoring case. Does not scan for new definitions."""
    lower = name.lower()
    return BY_NAME.get(lower) or next((kind for kind in all_kinds() if lower in (kind.plural, *kind.short)), None)


def stored_name(name: str) -> str:
    """Return the name under which a custom kind is stored."""
    return CUSTOM_PREFIX + name if name in BUILT_IN else name


def resolve(name: str) -> str:
    """Convert a kind's name or plural, as written in a manifest, URL or trigger, to its stored form.

    If a custom kind shadows a built-in kind, the plain name refers to the custom kind, as it did before the built-in
    kind was added. `builtin-NAME` selects the built-in kind.
    """
    unprefixed = name.lower().removeprefix(BUILT_IN_PREFIX)
    kind = BY_NAME.get(unprefixed) or BY_PLURAL.get(unprefixed)
    if kind is None or kind.name not in BUILT_IN:
        return name
    if unprefixed != name.lower():
        return name if find_kind(name) else unprefixed
    return CUSTOM_PREFIX + unprefixed if kind.name in SHADOWED else name


def kind_of_document(name: str, expected: Kind | None) -> Kind | None:
    """Return a manifest's kind. If two kinds share its name, prefer `expected`, the kind in the request URL."""
    if expected is not None and expected.name in (name, stored_name(name)):
        return expected
    return kind_named(resolve(name))


def kind_of_plural(plural: str) -> Kind | None:
    """Like `kind_named`, but for the plural in a URL."""
    if plural not in BY_PLURAL:
        search_definitions()
    return BY_PLURAL.get(plural)


def search_definitions() -> None:
    """Scan for new definition files."""
    for scan in DEFINITION_SCANNERS:
        scan()


def all_kinds() -> tuple[Kind, ...]:
    """Return the built-in kinds, followed by custom kinds in discovery order."""
    return tuple(BY_NAME.values())


def stored_kind(name: str) -> Kind:
    """Return the kind of a stored row, which may be a custom kind whose definition file has been removed."""
    return BY_NAME.get(name) or define(name)


def define(name: str, propose: Propose | None = None) -> Kind:
    """Register a custom kind, or return the existing registration."""
    known = BY_NAME.get(name)
    if known is not None and (propose is None or known.propose is propose or name in BUILT_IN):
        return known
    kind = custom_kind(name, propose)
    BY_NAME[name] = BY_PLURAL[kind.plural] = kind
    return kind


def custom_kind(name: str, propose: Propose | None = None) -> Kind:
    """Describe a custom kind without registering it."""
    short = SHORT.get(name, ())
    return Kind(name, plural_of(name), Defined, DefinedSpec, DefinedStatus, short, order=DEFINED_ORDER, propose=propose)


def plural_of(name: str) -> str:
    """Pluralize a kind name using the regular English rules."""
    if name.endswith(("s", "x", "z", "ch", "sh")):
        return name + "es"
    if name.endswith("y") and name[-2:-1] not in set("aeiou"):
        return name[:-1] + "ies"
    return name + "s"
