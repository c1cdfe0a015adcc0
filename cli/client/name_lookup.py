"""Finds the resource that a name refers to when the command line gives no kind."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from http import HTTPStatus

from rmctl.cli import equivalents
from rmctl.cli.client.fetching import fetch, fetch_all, served_kinds
from rmctl.cli.client.kinds import JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, named_targets, target_named
from rmctl.cli.errors import ApiStatusError, UnknownKind, UsageError
from rmctl.cli.views.wire import name, spec
from rmctl.resources.names import label_problem


def resolve_targets(session: Session, words: Sequence[str], verb: str) -> list[Target]:
    """Like `named_targets`, but also accept a single name without a kind.

    Raises UsageError if several resources have the name, with the `verb` command for each.
    """
    try:
        return named_targets(words, session.kind)
    except UnknownKind as error:
        if len(words) != 1 or "/" in words[0] or "," in words[0]:
            raise
        word = words[0]
        found = list(_find_by_name(session, word))
        if not found and (error.near or word.lower() in equivalents.KINDS):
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
        try:
            fetch(session, target)
        except ApiStatusError as error:
            if error.code not in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
                raise
        else:
            yield target


def _find_jobs(session: Session, word: str) -> list[Target]:
    """Return the jobs with this `jobName`, except those whose bundle has the same name and so stands for them."""
    jobs = () if label_problem(word) else fetch_all(session, JOB, {"labelSelector": f"rmctl/job={word}"}).items
    return [Target(JOB, name(job)) for job in jobs if spec(job).get("bundle") != word]
