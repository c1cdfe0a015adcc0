"""Tells a release that listens in the wrong place from one that is still starting.

Listening on another port proves nothing: a job may serve metrics for minutes before it opens its routed port. So that
port counts only if the change has put it in the routed port's place. Likewise, a job may listen on loopback during a
long migration, so that address counts only if the change has chosen it.
"""

from __future__ import annotations

import re
from contextlib import suppress

from rmctl.controllers.kinds.bundle.backend_checks import find_inner_port, list_routes
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.workloads.rollout.batches import EVIDENCE_POLL_SECONDS, WRONG_PORT_SECONDS, RolloutMember
from rmctl.controllers.workloads.rollout.last_good import expand_good_version
from rmctl.resources.instants import earliest
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_fields.references import first_port
from rmctl.resources.ports import port_numbers
from rmctl.resources.records.listeners import Listener, parse_listeners
from rmctl.resources.validation import Invalid, parse
from rmctl.resources.values import changed

OWN_PORT = re.compile(r"\$\{port\}|\$+\{?RM_PORT\b\}?")
REACHABLE_HOSTS = ("0.0.0.0", "[::]", "${node.address}")  # noqa: S104
WORD = re.compile(r"(?P<name>[A-Za-z_][\w-]*)|(?<![\w.])(?P<number>[0-9]{1,5})(?![\w.])")


def with_port_deadline(
    member: RolloutMember, job: Job | None, bundle: Bundle, view: BundleView, now: float
) -> RolloutMember:
    """Shorten the timeout of a job that the edge has failed to reach, if its listeners show that waiting is futile."""
    if job is None or not job.status.listeners or "ready_timeout_seconds" in bundle.spec.update.model_fields_set:
        return member
    times: list[float] = []
    for claim, checks in view.checks.items():
        check = checks.get(member.label)
        if check is not None and check.state == "Unreachable" and check.is_required and check.inner_port:
            wrong = _list_wrong_listeners(job, claim, check.inner_port, bundle, view)
            times += [max(check.since, job.status.listeners[str(each)]) + WRONG_PORT_SECONDS for each in wrong]
    if (at := earliest(times)) is None:
        return member
    halt = bundle.status.rollout.halt
    if member.unheard_node and (halt is None or halt.job != member.name):  # it may have opened the port since
        at = max(at, now + EVIDENCE_POLL_SECONDS)
    return changed(member, wrong_port_at=at)


def _list_wrong_listeners(job: Job, claim: str, port: int, bundle: Bundle, view: BundleView) -> list[Listener]:
    if (former := _find_former(job, claim, bundle, view)) is None:
        return []
    listeners = parse_listeners(job.status.listeners or ())
    if on_port := [each for each in listeners if each.port == port]:
        address = view.peers.addresses.get(job.status.node or "", "")
        is_isolated = job.spec.image is not None and (
            job.spec.container is None or job.spec.container.network != "host"
        )
        if any(each.is_reachable(address, has_own_network=is_isolated) for each in on_port):
            return []
        return [each for each in on_port if alters_address(former[0], job.spec, str(each.host))]
    altered = list_altered_ports(*former, job.spec, port)
    return [each for each in listeners if each.port in altered]


def _find_former(job: Job, claim: str, bundle: Bundle, view: BundleView) -> tuple[JobSpec, int] | None:
    """Return the job's spec and the route's inner port in the last good version."""
    if view.good_version is None:
        return None
    jobs = expand_good_version(bundle, view.good_version)
    with suppress(Invalid):
        for entry, route, index in list_routes(parse(BundleSpec, view.good_version.document), list(jobs.values())):
            if job.name in jobs and (entry, route.claim) == (job.spec.entry, claim):
                spec = jobs[job.name].spec
                port = find_inner_port(spec, index)
                return None if port is None else (spec, port)
    return None


def alters_address(old: JobSpec, new: JobSpec, host: str) -> bool:
    """Return True if the change adds this host to the command or environment, or removes a reachable one."""
    before, after = (" ".join((*spec.env.values(), *(spec.command or ()))) for spec in (old, new))
    is_added = any(after.count(name) > before.count(name) for name in (host, "localhost"))
    return is_added or any(after.count(name) < before.count(name) for name in REACHABLE_HOSTS)


def list_altered_ports(old: JobSpec, old_port: int, new: JobSpec, port: int) -> set[int]:
    """Return the ports on which the change makes the job listen instead of the routed one. If in doubt, none.

    These are the former routed port, and the new value of `PORT` or of a setting that used to name the routed port.
    """
    before, after = _list_settings(old), _list_settings(new)
    added = after - before
    names = {name for name, number in before if number == old_port}
    if all(number != port for _, number in after):
        names.add("PORT")
    altered = {number for name, number in added if name in names and (name, port) not in after}
    if all(number != old_port for _, number in added):
        altered.add(old_port)
    declared = [port_numbers(each.rpartition(":")[2]) for each in new.requirements.required_host_ports]
    return {number for number in altered if number != port and not any(number in numbers for numbers in declared)}


def _list_settings(spec: JobSpec) -> set[tuple[str, int]]:
    """Pair each number in the environment with its variable, and each in the command with the word before it."""
    own_port = str(first_port(spec.requirements.host_ports))
    settings: set[tuple[str, int]] = set()
    for variable, text in (*spec.env.items(), ("", " ".join(spec.command or ()))):
        name = ""
        for word in WORD.finditer(OWN_PORT.sub(own_port, text)):
            if word["number"]:
                settings.add((variable or name, int(word["number"])))
            else:
                name = word["name"]
    return settings
