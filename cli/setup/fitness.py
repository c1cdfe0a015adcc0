"""Warns about a host that can be installed, but on which some feature will not work."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.cli.setup.host.facts import HostFacts
from rmctl.cli.setup.plan import HostPlan, SetupRequest
from rmctl.resources.distributions import advise_installing
from rmctl.resources.version import is_older

PURPOSES = {
    "restic": "volumes cannot be backed up",
    "rsync": "volumes cannot be moved",
    "nft": "routed ports stay open, and spread networks cannot use the host",
}


def list_warnings(request: SetupRequest, host: HostPlan) -> list[str]:
    return [f"{host.target}: {warning}" for warning in _describe_shortcomings(request, host)]


def _describe_shortcomings(request: SetupRequest, host: HostPlan) -> Iterator[str]:
    facts = host.facts
    if facts.python.is_prerelease:
        yield f"{facts.python.executable} is a pre-release of Python, which is untested; replace it with a final one"
    yield from _check_version(facts, "restic", "0.14", "it cannot use the backups of newer hosts")
    if request.docker and host.agent:
        for program, loss in PURPOSES.items():
            if program not in (*facts.programs, *host.missing_programs):
                remedy = advise_installing(program, facts.distribution_ids)
                yield f"{program} is not installed, so {loss}; {remedy}"
    if host.target in request.edges:
        yield from _check_version(facts, "haproxy", "2.4", "it cannot serve HTTP routes")
        yield from _check_version(facts, "nginx", "1.18", "it may not serve TCP and UDP routes")
        if facts.lacks_stream_module:
            remedy = advise_installing("nginx", facts.distribution_ids)
            yield f"nginx has no stream module, so it cannot serve TCP and UDP routes; {remedy}"


def _check_version(facts: HostFacts, program: str, oldest: str, consequence: str) -> Iterator[str]:
    version = facts.program_versions.get(program)
    if version is not None and is_older(version, oldest):
        yield f"{program} {version} is older than {oldest}, so {consequence}; install a newer one"


def advise_opening(ports: Iterable[int]) -> str:
    """`--reload` would drop the rules that a container engine has added."""
    options = " ".join(f"--add-port={port}/tcp" for port in ports)
    return f"run `firewall-cmd {options}`, and again with --permanent"
