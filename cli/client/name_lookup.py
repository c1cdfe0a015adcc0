"""Finds the resource that a name refers to when the command line gives no kind."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from http import HTTPStatus

from rmctl.cli import equivalents
from rmctl.cli.client.fetching import exists, fetch_all, has_bundle, served_kinds
from rmctl.cli.client.kinds import BUNDLE, JOB, find_kind, is_newer_kind
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, named_targets, parse_bundle_name, target_named, targets
from rmctl.cli.errors import ApiStatusError, CliError, MisnamedKind, NameRequired, UnknownKind, UsageError
from rmctl.cli.views.wire import name, spec
from rmctl.resources.names import label_problem


def find_targets(session: Session, words: Sequence[str], *, may_be_absent: bool = False) -> list[Target]:
    """Like `named_targets`, but a name that is not a kind means a bundle.

    The first bundle must exist, or else the word is more likely a mistaken kind. `may_be_absent` waives that for a
    single name, in commands that also apply to a deleted or future bundle.
    """
    try:
        return _named_targets(session, words)
    except UnknownKind as error:
        if may_be_absent and len(words) == 1 and not label_problem(words[0]):
            return [Target(BUNDLE, words[0])]
        return as_bundles(session, words, error)


def find_target(session: Session, words: Sequence[str], *, may_be_absent: bool = False) -> Target:
    """Like `find_targets`, but require exactly one target."""
    first, *others = find_targets(session, words, may_be_absent=may_be_absent)
    if others:
        raise UsageError("only one resource is allowed")
    return first


def bundle_or_targets(session: Session, words: Sequence[str]) -> list[Target]:
    """Like `find_targets`, for commands that apply to neither custom nor newer kinds, whose names thus mean bundles."""
    is_name = len(words) == 1 and (find_kind(words[0]) is None or is_newer_kind(words[0]))
    bundle = parse_bundle_name(words[0]) if is_name else None
    return [Target(BUNDLE, bundle)] if bundle else find_targets(session, words)


def as_bundles(session: Session, words: Sequence[str], error: UnknownKind) -> list[Target]:
    """Read the bare names as bundles, after the first word has failed as a kind. Raises UsageError if it is neither."""
    first = words[0]
    if has_bundle(session, first):
        return targets([word if label_problem(word) else f"bundle/{word}" for word in words], session.kind)
    if len(words) > 1 or label_problem(first) or first in equivalents.KINDS or isinstance(error, MisnamedKind):
        raise error
    namesakes = " or ".join(map(str, _find_by_name(session, first)))
    if error.near and not namesakes:
        raise error
    listing = f"`{session.command('get bundles')}` lists the bundles, and `rmctl api-resources` the kinds"
    message = f'no bundle or kind is named "{first}" in project {session.project}'
    raise UsageError(message, hint=f"did you mean {namesakes}?" if namesakes else listing)


def _named_targets(session: Session, words: Sequence[str]) -> list[Target]:
    try:
        return named_targets(words, session.kind)
    except NameRequired as error:
        with suppress(CliError):
            if has_bundle(session, words[0]):
                error.hint = f'"{words[0]}" is a kind; for the bundle of that name, write bundle/{words[0]}'
        raise


def mention_shadowed_job(session: Session, args: Sequence[str], error: ApiStatusError) -> None:
    """If a KIND/NAME was not found, but a job has that name as BUNDLE/JOB, say in the hint how to refer to the job."""
    if error.code != HTTPStatus.NOT_FOUND:
        return
    with suppress(CliError), session:
        for word in args:
            kind, _, rest = word.partition("/")
            is_shadowed = rest and kind in session.kind_words and find_kind(kind) not in (BUNDLE, JOB)
            if is_shadowed and exists(session, job := target_named(JOB, word)):
                error.hint = f'"{kind}" is a kind; for the job in the bundle of that name, write {job}'


def resolve_targets(session: Session, words: Sequence[str], verb: str) -> list[Target]:
    """Like `find_targets`, but a single name may belong to a resource of any kind.

    Raises UsageError if several resources have the name, with the `verb` command for each.
    """
    try:
        return _named_targets(session, words)
    except UnknownKind as error:
        if len(words) != 1 or "/" in words[0] or "," in words[0]:
            return as_bundles(session, words, error)
        word = words[0]
        found = list(_find_by_name(session, word))
        if not found and (error.near or word.lower() in equivalents.KINDS or isinstance(error, MisnamedKind)):
            raise
    if not found:
        message = f'no resource or kind is named "{word}" in project {session.project}'
        raise UsageError(message, hint=f"`{session.command('get resources')}` lists the resources")
    if len(found) > 1:
        hint = "run " + " or ".join(f"`{session.command(verb, target)}`" for target in found)
        raise UsageError(f'{len(found)} resources are named "{word}"', hint=hint)
    return found


def _find_by_name(session: Session, word: str) -> Iterator[Target]:
    """Yield the resources of the project and the cluster that have this name, and that the caller may ask about."""
    for kind in served_kinds(session):
        if kind == JOB:
            yield from _find_jobs(session, word)
        if kind == JOB or (session.client.is_limited and not kind.namespaced):
            continue
        try:
            target = target_named(kind, word)
        except UsageError:  # this kind has stricter rules for names
            continue
        if exists(session, target):
            yield target


def _find_jobs(session: Session, word: str) -> list[Target]:
    """Return the jobs with this `jobName`, except those whose bundle has the same name and so stands for them."""
    jobs = () if label_problem(word) else fetch_all(session, JOB, {"labelSelector": f"rmctl/job={word}"}).items
    return [Target(JOB, name(job)) for job in jobs if spec(job).get("bundle") != word]
