"""Parses the resources on a command line: `KIND NAME`, `KIND/NAME`, or the name of a job alone."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rmctl.cli import messages
from rmctl.cli.client.kinds import BUNDLE, JOB, KINDS, NODE, KindName, find_kind
from rmctl.cli.errors import UnknownKind, UsageProblem
from rmctl.resources.names import ROLES, JobKey, job_key, key_problem, label_problem, shown, wire_of

ALL_PROJECTS = "*"
"""As the project of a target: the resources of every project. No project can have this name."""
SUBDOMAIN = r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?"
MAX_SUBDOMAIN = 253
Finder = Callable[[str], KindName]


class Target(NamedTuple):
    """A resource, or all resources of a kind if `name` is empty.

    `name` is the name on the wire; `key` is the readable one if it differs. An empty `project` is that of the session.
    """

    kind: KindName
    name: str = ""
    project: str = ""
    key: str = ""

    def __str__(self) -> str:
        return shown(self.kind.name, self.key or self.name) if self.name else self.kind.plural


def target_named(kind: KindName, name: str, project: str = "") -> Target:
    """The resource with a readable name. Raises UsageProblem for an invalid name."""
    wire = wire_name(kind, name)
    return Target(kind, wire, project, name if kind.name != JOB.name and wire != name else "")


def targets(words: Sequence[str], find: Finder) -> list[Target]:
    """`KIND[,KIND]`, `KIND NAME…`, `KIND/NAME…`, or jobs by their own names. Raises UsageProblem."""
    if not words:
        raise UsageProblem("a kind is required, such as `bundles`, `job/NAME` or `resources`")
    if "/" in words[0] or job_key(words[0]):
        return [_pair(word, find) for word in words]
    kinds = [find(word) for word in words[0].split(",")]
    names = words[1:]
    if not names:
        return [Target(kind) for kind in kinds]
    if any("/" in name and name.partition("/")[0] == words[0] for name in names):
        raise UsageProblem(f"{words[0]} {names[0]}: write KIND NAME or KIND/NAME, not both")
    return [target_named(kind, name) for kind in kinds for name in names]


def named_targets(words: Sequence[str], find: Finder) -> list[Target]:
    """Like `targets`, but each must have a name."""
    try:
        found = targets(words, find)
    except UnknownKind as unknown:
        if len(words) == 1 and unknown.hint == messages.KINDS_HINT and not label_problem(words[0]):
            unknown.hint = f"write the kind before the name, such as bundle/{words[0]}"
        raise
    for asked in found:
        if not asked.name:
            raise UsageProblem(messages.NAME_NEEDED.format(kind=asked.kind.name))
    return found


def bundle_or_targets(words: Sequence[str], find: Finder) -> list[Target]:
    """Like `named_targets`, but a single word that is not a kind names a bundle."""
    bundle = bundle_named(words[0]) if len(words) == 1 and find_kind(words[0]) is None else None
    return [Target(BUNDLE, bundle)] if bundle else named_targets(words, find)


def single_target(words: Sequence[str], find: Finder) -> Target:
    """The only resource, by name."""
    found = named_targets(words, find)
    if len(found) != 1:
        raise UsageProblem("only one resource is allowed")
    return found[0]


def _pair(word: str, find: Finder) -> Target:
    kind_word, slash, name = word.partition("/")
    key = job_key(word)
    if key is not None and find_kind(kind_word) is None:
        return Target(JOB, key.wire)
    if not slash or not name:
        raise UsageProblem(f'"{word}": must be KIND/NAME, like the others')
    try:
        kind = find(kind_word)
    except UnknownKind as unknown:
        key = _primary_copy(word)
        if key is None or unknown.near:
            raise
        return Target(JOB, key.wire)
    return target_named(kind, name)


def _primary_copy(name: str) -> JobKey | None:
    """The key of the primary copy of `BUNDLE/JOB`."""
    bundle, slash, job = name.partition("/")
    return JobKey(bundle, ROLES[0], job) if slash and not (label_problem(bundle) or label_problem(job)) else None


def wire_name(kind: KindName, name: str) -> str:
    """The name as used in URLs, which needs no encoding. Raises UsageProblem for an invalid name."""
    if kind.name == JOB.name:
        key = job_key(name) or _primary_copy(name)
        if key is None:
            raise UsageProblem(messages.BAD_NAME.format(kind=kind.name, name=name, problem=messages.JOB_NAME))
        return key.wire
    if all(kind.name != known.name for known in KINDS) and key_problem(name) is None:
        return wire_of(name)
    problem = None
    if "." not in name or not re.fullmatch(SUBDOMAIN, name, re.ASCII) or ".." in name:
        problem = label_problem(name)
    elif len(name) > MAX_SUBDOMAIN:
        problem = f"at most {MAX_SUBDOMAIN} characters"
    if problem:
        raise UsageProblem(messages.BAD_NAME.format(kind=kind.name, name=name, problem=problem))
    return name


def job_words(word: str, role: str | None) -> tuple[str, str, str]:
    """Bundle, role and job of `B/R/J`, `B/J` or `B`, optionally with `job/` in front. The job is empty for `B`."""
    parts = word.split("/") if "/" in word else word.split(".")
    if len(parts) == 4 and parts[0] in (JOB.name, JOB.plural, *JOB.short):
        parts = parts[1:]
    if len(parts) == 2 and parts[0] in (BUNDLE.name, BUNDLE.plural, *BUNDLE.short):
        parts = parts[1:]
    _check_kind(word)
    match parts:
        case [bundle, found, job] if found in ROLES and role in (None, found):
            key = JobKey(bundle, found, job)
        case [bundle, job]:
            key = JobKey(bundle, role or ROLES[0], job)
        case [bundle]:
            key = JobKey(bundle, role or ROLES[0], "")
        case _:
            raise UsageProblem(messages.BAD_NAME.format(kind="job", name=word, problem=messages.JOB_NAME))
    if any(label_problem(part) for part in (key.bundle, key.job or "x")):
        raise UsageProblem(messages.BAD_NAME.format(kind="job", name=word, problem=messages.JOB_NAME))
    return key


def jobs(words: Sequence[str]) -> list[Target]:
    """`BUNDLE/ROLE/JOB…` or `BUNDLE/JOB…`, optionally with `job/` in front, or the word `job` before them."""
    rest = words[1:] if words and words[0] in (JOB.name, JOB.plural, *JOB.short) else words
    if not rest:
        raise UsageProblem(messages.NAME_NEEDED.format(kind=JOB.name))
    for word in rest:
        _check_kind(word, bundles=True)
    return [Target(JOB, wire_name(JOB, _bare(JOB, word))) for word in rest]


def bundle_named(word: str) -> str | None:
    """The name of the bundle in `NAME` or `bundle/NAME`; None for any other text, such as the name of a job."""
    kind, _, name = word.rpartition("/")
    return None if label_problem(name) or kind not in ("", BUNDLE.name, BUNDLE.plural, *BUNDLE.short) else name


def _check_kind(word: str, *, bundles: bool = False) -> None:
    """Raises UsageProblem for a word like `node/x`, which names a node and not the job `x` of a bundle `node`."""
    head, slash, tail = word.partition("/")
    kind = find_kind(head)
    if kind in (None, JOB) or not slash or "/" in tail or (kind == BUNDLE and not bundles):
        return
    raise UsageProblem(f"{word} is not a job: expected BUNDLE/ROLE/JOB or BUNDLE/JOB")


def nodes(words: Sequence[str]) -> list[Target]:
    """`NODE…`, optionally with `node/` in front, or the word `node` before them."""
    first = words[0] if words else ""
    rest = words[1:] if len(words) > 1 and first in (NODE.name, NODE.plural) else words
    return [Target(NODE, wire_name(NODE, _bare(NODE, word))) for word in rest]


def _bare(kind: KindName, word: str) -> str:
    head, slash, tail = word.partition("/")
    if not slash or head not in (kind.name, kind.plural, *kind.short):
        return word
    whole = kind.name == JOB.name and job_key(word) is not None and job_key(tail) is None
    return word if whole else tail
