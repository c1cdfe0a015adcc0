"""All kinds of resources, built in and defined by files.

A release may add a built-in kind whose name a definition file already uses. That custom kind is then stored as
`custom-NAME`, and shadows the built-in one: see `resolve`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

from rmctl.resources import template_references
from rmctl.resources.defaults import pool_of
from rmctl.resources.kind import Group, Kind, Propose
from rmctl.resources.kinds.alert import Alert, AlertSpec, AlertStatus
from rmctl.resources.kinds.bundle import Bundle, BundleSpec, BundleStatus
from rmctl.resources.kinds.custom import Defined, DefinedSpec, DefinedStatus
from rmctl.resources.kinds.drain import Drain, DrainSpec, DrainStatus
from rmctl.resources.kinds.interruption import Interruption, InterruptionSpec, InterruptionStatus
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus
from rmctl.resources.kinds.migration import Migration, MigrationSpec, MigrationStatus
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus
from rmctl.resources.kinds.node_service import NodeService, NodeServiceSpec, NodeServiceStatus
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec, ReservationStatus
from rmctl.resources.kinds.schedule import Schedule, ScheduleSpec, ScheduleStatus
from rmctl.resources.kinds.spare_pool import SparePool, SparePoolSpec, SparePoolStatus
from rmctl.resources.kinds.template import Template, TemplateSpec, TemplateStatus
from rmctl.resources.kinds.webhook import Webhook, WebhookSpec, WebhookStatus
from rmctl.resources.names import BUILT_IN_PREFIX, CUSTOM_PREFIX, bundle_of

KINDS: tuple[Kind, ...] = (
    Kind.of("pool", Pool, PoolSpec, PoolStatus, group=Group(("node", "bundle", "job"), pool_of)),
    Kind.of("node", Node, NodeSpec, NodeStatus, references=template_references.of_node),
    Kind.of(
        "interruption", Interruption, InterruptionSpec, InterruptionStatus, head_start_seconds=120.0, one_shot=True
    ),
    Kind.of("drain", Drain, DrainSpec, DrainStatus, head_start_seconds=60.0, one_shot=True),
    Kind.of("bundle", Bundle, BundleSpec, BundleStatus, bulk_lane=True, references=template_references.of_bundle),
    Kind.of(
        "node-service", NodeService, NodeServiceSpec, NodeServiceStatus, references=template_references.of_node_service
    ),
    Kind.of("job", Job, JobSpec, JobStatus, applied=False, unique_generations=True, owner_of=bundle_of),
    Kind.of("reservation", Reservation, ReservationSpec, ReservationStatus),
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
"""Built-in kinds only: the defined ones share a class."""
BY_PLURAL = {kind.plural: kind for kind in KINDS}
DEFINED_ORDER = 90
SHORT = {"pull-request": ("pr",)}
"""Short names of the kinds that rmctl ships as definition files."""
SEEKERS: list[Callable[[], None]] = []
"""Functions that search for new definition files, in a server."""
PLACES: list[Callable[[], Iterable[Path]]] = []
"""Functions that list the folders with definition files."""
SHADOWED: set[str] = set()
"""The built-in kinds whose name a definition file uses, in a server."""


def kind_named(word: str) -> Kind | None:
    """Like `known`, but an unknown word makes it search for new definitions first."""
    found = find_kind(word)
    if found is None:
        search_definitions()
        found = find_kind(word)
    return found


def find_kind(word: str) -> Kind | None:
    """The kind with this singular, plural or short name, in any case. Does not search for definitions."""
    lower = word.lower()
    return BY_NAME.get(lower) or next((kind for kind in all_kinds() if lower in (kind.plural, *kind.short)), None)


def stored_name(name: str) -> str:
    """The name under which the kind of a definition file is stored."""
    return CUSTOM_PREFIX + name if name in BUILT_IN else name


def resolve(word: str) -> str:
    """The stored form of a kind's name or plural, as a manifest, a URL or a trigger gives it.

    A shadowed kind's word means the custom kind, as it did before the upgrade. `builtin-WORD` means the built-in kind.
    """
    plain = word.lower().removeprefix(BUILT_IN_PREFIX)
    kind = BY_NAME.get(plain) or BY_PLURAL.get(plain)
    if kind is None or kind.name not in BUILT_IN:
        return word
    if plain != word.lower():
        return word if find_kind(word) else plain
    return CUSTOM_PREFIX + plain if kind.name in SHADOWED else word


def kind_of_document(word: str, expected: Kind | None) -> Kind | None:
    """The kind that a manifest names. If the URL has chosen between two kinds of one name, `expected` is its choice."""
    if expected is not None and expected.name in (word, stored_name(word)):
        return expected
    return kind_named(resolve(word))


def kind_of_plural(plural: str) -> Kind | None:
    """Like `kind_named`, for the plural in a URL."""
    if plural not in BY_PLURAL:
        search_definitions()
    return BY_PLURAL.get(plural)


def search_definitions() -> None:
    """Search for new definition files."""
    for look in SEEKERS:
        look()


def all_kinds() -> tuple[Kind, ...]:
    """The built-in kinds, then defined kinds in the order in which they were found."""
    return tuple(BY_NAME.values())


def stored_kind(name: str) -> Kind:
    """The kind of a stored row. It may be a defined kind whose file was removed."""
    return BY_NAME.get(name) or define(name)


def define(name: str, propose: Propose | None = None) -> Kind:
    """Add the kind of a definition file, or return it if it is there."""
    known = BY_NAME.get(name)
    if known is not None and (propose is None or known.propose is propose or name in BUILT_IN):
        return known
    plural = plural_of(name)
    short = SHORT.get(name, ())
    made = Kind(name, plural, Defined, DefinedSpec, DefinedStatus, short, order=DEFINED_ORDER, propose=propose)
    BY_NAME[name] = BY_PLURAL[plural] = made
    return made


def plural_of(name: str) -> str:
    """The English plural of a kind, by the usual rules."""
    if name.endswith(("s", "x", "z", "ch", "sh")):
        return name + "es"
    if name.endswith("y") and name[-2:-1] not in set("aeiou"):
        return name[:-1] + "ies"
    return name + "s"
