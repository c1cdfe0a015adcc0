"""The rules for names and job keys, and `Ref`, the reference from one resource to another."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple

LABEL = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?", re.ASCII)
KIND = re.compile(r"[a-z][a-z0-9-]{0,62}", re.ASCII)
KIND_RULE = "expected lower-case letters, digits and hyphens, starting with a letter, at most 63"
CUSTOM_PREFIX = "custom-"
BUILT_IN_PREFIX = "builtin-"
"""These tell a custom kind from a built-in kind of the same name."""
RESERVED_KINDS = frozenset({"pool", "node", "bundle", "job", "reservation", "template", "schedule", "webhook"})
"""The kinds of the first release. Never add one: users may have defined any other name."""
STORED_NAMES_HEADER = "Rmctl-Stored-Kinds"
"""Sent by a client that has resolved the names of kinds itself, so that its paths mean what they say."""
TYPE = re.compile(r"[A-Za-z][A-Za-z0-9_.\-/]{0,126}", re.ASCII)
"""Of events, conditions and effects; finalizers too."""
MAX_LABEL = 63
LABEL_RULE = "expected lower-case letters, digits and hyphens, with a letter or digit at both ends"
SUBDOMAIN = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*", re.ASCII)
MAX_SUBDOMAIN = 253
MAX_KEY = 512
ROLES = ("primary", "backup")


class KindName(NamedTuple):
    """The part of a `Kind` that clients need."""

    name: str
    plural: str
    short: tuple[str, ...] = ()
    namespaced: bool = True
    order: int = 100
    has_agent: bool = False


BUILT_IN_KINDS = (
    KindName("pool", "pools", ("po",), namespaced=False, order=10),
    KindName("node", "nodes", ("no",), namespaced=False, order=30, has_agent=True),
    KindName("interruption", "interruptions", ("intr",), namespaced=False, order=35),
    KindName("drain", "drains", ("dr",), namespaced=False, order=40),
    KindName("migration", "migrations", ("mig",), order=45),
    KindName("bundle", "bundles", ("bd",), order=50),
    KindName("job", "jobs", ("jb",), order=60),
    KindName("reservation", "reservations", ("rsv",), order=65),
    KindName("template", "templates", ("tpl",), order=70),
    KindName("schedule", "schedules", order=80),
    KindName("webhook", "webhooks", order=82),
    KindName("alert", "alerts", order=84),
    KindName("spare-pool", "spare-pools", ("sp",), namespaced=False, order=20),
    KindName("node-service", "node-services", ("nsv",), namespaced=False, order=55),
)
"""Kept apart from the models in the registry, so that the command line starts without pydantic."""


def built_in_kind(name: str) -> KindName:
    return {kind.name: kind for kind in BUILT_IN_KINDS}[name]


class JobKey(NamedTuple):
    """The full name of a job: `ch-1/primary/encode` for people, `ch-1.primary.encode` on the wire."""

    bundle: str
    role: str
    job: str

    @property
    def wire(self) -> str:
        return f"{self.bundle}.{self.role}.{self.job}"

    @property
    def people(self) -> str:
        return f"{self.bundle}/{self.role}/{self.job}"


def label_problem(name: str) -> str | None:
    """Why a text is not a DNS label; None if it is one."""
    if len(name) > MAX_LABEL:
        return f"at most {MAX_LABEL} characters"
    return None if LABEL.fullmatch(name) else LABEL_RULE


def capability_problem(name: str) -> str | None:
    """Why a text is not a capability, which is DNS labels joined by dots; None if it is one."""
    if len(name) > MAX_LABEL:
        return f"at most {MAX_LABEL} characters"
    parts = name.split(".")
    return next((problem for problem in map(label_problem, parts) if problem), None)


@lru_cache(4096)
def job_key(name: str) -> JobKey | None:
    """The key of a name `BUNDLE/ROLE/JOB` or `BUNDLE.ROLE.JOB`; None for any other text."""
    parts = name.split("/") if "/" in name else name.split(".")
    if len(parts) == 3 and parts[1] in ROLES and not any(label_problem(p) for p in parts):
        return JobKey(*parts)
    return None


def key_problem(key: str) -> str | None:
    """Why a text is not a key of a resource with a kind of its own; None if it is one."""
    if not 0 < len(key) <= MAX_KEY:
        return f"expected 1 to {MAX_KEY} characters"
    return "control characters are not allowed" if any(ord(c) < 32 or 127 <= ord(c) < 160 for c in key) else None


def wire_of(key: str) -> str:
    """The name of a key in URLs: the key itself if it can be a name, else `x-` and the start of its digest."""
    if len(key) <= MAX_SUBDOMAIN and SUBDOMAIN.fullmatch(key):
        return key
    import hashlib  # noqa: PLC0415 - a client needs it for such keys alone

    return f"x-{hashlib.sha256(key.encode()).hexdigest()[:16]}"


def people(job: str) -> str:
    """A job's wire name in the form for people: `ch-1/primary/encode`."""
    key = job_key(job)
    return job if key is None else key.people


def shown(kind: str, name: str) -> str:
    """`kind/name` as people read it and paste it into the next command."""
    key = job_key(name) if kind == "job" else None
    return f"{kind}/{key.people if key else name}"


class Ref(NamedTuple):
    """`project` is empty for cluster-wide kinds."""

    kind: str
    name: str
    project: str = ""

    def __str__(self) -> str:
        return shown(self.kind, self.name)


def job_ref(name: str, project: str = "default") -> Ref:
    """`name` may be in either form."""
    key = job_key(name)
    return Ref("job", name if key is None else key.wire, project)


def bundle_of(job: Ref) -> Ref:
    return Ref("bundle", job.name.partition(".")[0], job.project)
