"""Gives a host a Python, which has to happen before the plan, because the checks run on it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import out_lines, safe
from rmctl.cli.setup.checks import MIN_SYSTEMD_VERSION, REFERENCE, SetupRefused, describe_old_systemd
from rmctl.cli.setup.connection import BareHost, Connection, HostError, PythonMissing, resolve_host_name
from rmctl.cli.setup.host.facts import NO_SYSTEMD
from rmctl.cli.setup.plan import SetupPlan, SetupRequest
from rmctl.cli.setup.steps import RESUME
from rmctl.cli.setup.survey import Hosts, survey
from rmctl.resources import distributions
from rmctl.resources.distributions import MANAGED_PYTHON, MANAGED_PYTHON_VERSION, UV, find_distribution
from rmctl.resources.installation import PYTHON_VERSIONS

NOT_INSTALLED = f"Python {PYTHON_VERSIONS} is not installed"


class PythonOffer(NamedTuple):
    summary: str
    step: str


class NoOffer(NamedTuple):
    problem: str


class Surveyed(NamedTuple):
    connections: dict[str, Connection]
    plan: SetupPlan | None
    """In a dry run, it omits the hosts without Python, and is None if the server's is among them."""
    changes: str
    """What has been changed so far, for a message."""


MANAGED = PythonOffer(
    f"apt: ca-certificates, python3-venv; uv: Python {MANAGED_PYTHON_VERSION} in {MANAGED_PYTHON}",
    distributions.INSTALL_MANAGED_PYTHON,
)


def survey_with_python(request: SetupRequest, hosts: Hosts, confirm: Callable[[str], object] | None) -> Surveyed:
    """`confirm` raises unless the user agrees. Without it, this is a dry run. Raises SetupRefused."""
    changes = "nothing was changed"
    tried: set[tuple[str, PythonOffer]] = set()
    while True:  # a second offer follows if apt's python3 turns out to be too old
        connections, errors = hosts.connect()
        offers, problems = _sort_errors(errors, tried, has_index=request.wheel_files is None)
        plan = None
        if connections:
            request = replace(request, public_name=resolve_host_name(next(iter(connections))))
        try:
            if connections or problems:  # whatever can be checked is checked before any change
                plan = survey(request, connections, changes, problems)
        except SetupRefused as refused:
            waiting = (f"{target}: {NOT_INSTALLED}; setup will offer it once the rest is fixed" for target in offers)
            raise SetupRefused([*refused.lines(), *waiting], hint=changes) from None
        if offers:
            out_lines([*map(safe, describe_offers(offers)), ""])
        if confirm is None or not offers:
            return Surveyed(connections, plan, changes)
        confirm(changes)
        try:
            hosts.run_steps({target: offer.step for target, offer in offers.items()})
        except HostError as error:
            raise HostError(error.target, f"installing Python failed: {error.problem}", hint=RESUME) from None
        tried.update(offers.items())
        changes = "only Python was installed"


def _sort_errors(
    errors: list[HostError], tried: set[tuple[str, PythonOffer]], *, has_index: bool
) -> tuple[dict[str, PythonOffer], list[str]]:
    offers, problems = {}, []
    for error in errors:
        if not isinstance(error, PythonMissing):
            problems.append(error.message)
            continue
        offer = choose_python(error.host, has_index=has_index)
        if isinstance(offer, NoOffer):
            problems.append(f"{error.target}: {offer.problem}")
        elif (error.target, offer) in tried:
            problems.append(f"{error.target}: no Python starts after {offer.summary}; repair that installation")
        else:
            offers[error.target] = offer
    return offers, problems


def choose_python(host: BareHost, *, has_index: bool) -> PythonOffer | NoOffer:
    distribution = find_distribution(host.ids)
    if host.systemd_version is None:
        return NoOffer(NO_SYSTEMD)
    if host.systemd_version < MIN_SYSTEMD_VERSION:
        return NoOffer(describe_old_systemd(host.systemd_version))
    if distribution is None:
        return NoOffer(f"{NOT_INSTALLED}, and setup does not know this distribution's packages; install it")
    # With apt, `python3` is the only version that is maintained. Ubuntu 22.04's python3.11 is a release candidate.
    if distribution.manager != "apt" or not host.has_python3:
        packages = ", ".join(distribution.python.split())
        return PythonOffer(f"{distribution.manager}: {packages}", distributions.INSTALL_PYTHON)
    if has_index:
        return MANAGED
    recipe = f"{REFERENCE}#hosts-without-an-index"
    return NoOffer(f"{NOT_INSTALLED}, apt has none, and with --wheels setup downloads none; copy one as in {recipe}")


def describe_offers(offers: Mapping[str, PythonOffer]) -> Iterator[str]:
    yield from table_lines([("HOST", "PYTHON"), *((target, offer.summary) for target, offer in offers.items())])
    yield ""
    yield f"These hosts need Python {PYTHON_VERSIONS} first. They are checked, and get their plan, once they have it."
    if managed := ", ".join(target for target, offer in offers.items() if offer == MANAGED):
        yield f"The distribution of {managed} has no final release of those versions."
        yield f"{UV}, from the package index, downloads Astral's build instead. apt will not update it."
