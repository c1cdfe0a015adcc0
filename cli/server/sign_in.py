"""Checks `[sso]` and `[[ci]]` for shadowed rules, and against the server's other settings and its files."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from rmctl.api.http.services import MEMBER
from rmctl.api.http.sign_in.rules import CiRule, Match, Sso, find_shadowing
from rmctl.api.listeners import InvalidListenAddress, listener
from rmctl.resources.model import updated
from rmctl.resources.validation import FieldError


def locate_secret(sso: Sso | None, config: Path | None) -> Sso | None:
    """A relative path starts at the settings file, as it does for `rmctl setup`."""
    if sso is None or sso.client_secret_file is None or config is None:
        return sso
    return updated(sso, client_secret_file=str(config.absolute().parent / Path(sso.client_secret_file).expanduser()))


def list_problems(sso: Sso | None, ci: Sequence[CiRule], http: Sequence[str], members: str) -> Iterator[FieldError]:
    with suppress(InvalidListenAddress):  # reported when the server starts to listen
        if ci and not any(listener(address).tls for address in http):
            yield FieldError("settings.ci", "requires --http https://HOST:PORT, because the CA determines the audience")
    yield from _list_shadowed("ci", [(rule.issuer, rule.conditions) for rule in ci])
    if sso is None:
        return
    if sso.client_secret_file and not sso.read_secret():
        yield FieldError("settings.sso.clientSecretFile", f'"{sso.client_secret_file}" is empty or cannot be read')
    for index, rule in enumerate(sso.rules):
        if rule.role == MEMBER and not members:
            yield FieldError(f"settings.sso.rules[{index}]", "the role member requires --members GROUP")
    yield from _list_shadowed("sso.rules", [(sso.issuer, rule.match) for rule in sso.rules])


def _list_shadowed(table: str, rules: Sequence[tuple[str, Match]]) -> Iterator[FieldError]:
    """`rules` has each rule's issuer and conditions."""
    for index, (issuer, conditions) in enumerate(rules):
        earlier = [(number, match) for number, (url, match) in enumerate(rules[:index]) if url == issuer]
        if names := " and ".join(f"{table}[{number}]" for number in find_shadowing(conditions, earlier)):
            why = f"can never match, because {names} would apply first"
            remedy = "put the narrower rule first, or for two projects, write one rule that lists both"
            yield FieldError(f"settings.{table}[{index}]", f"{why}; {remedy}")
