"""Translates networks, host names and published ports."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterator
from itertools import groupby

from rmctl.cli.compose.nodes import value_of
from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.host_ports import derive_port, replica_count
from rmctl.cli.compose.translation.keys import USE_PUBLISHED_PORTS
from rmctl.cli.compose.translation.setting import Setting, SettingRejected

LOOPBACK = "127.0.0.1"
ALL_ADDRESSES = ("", "0.0.0.0", "::")  # noqa: S104
NUMBER = re.compile("[0-9]{1,5}")
MAX_LISTED_PORTS = 32
"""The longest range that is listed port by port, which every agent supports."""


def translate_network_mode(_bundle: BundleDraft, job: JobDraft) -> None:
    mode = job.service["network_mode"]
    if mode.text.startswith(("service:", "container:")):
        raise SettingRejected(
            mode,
            f"{mode.quoted} is not supported; remove it, and use service names instead of localhost. The service then "
            "bypasses a VPN in the other container, so point it at that container's HTTP or SOCKS proxy, or run both "
            "programs in one container",
        )
    if mode.text == "none":
        raise SettingRejected(mode, '"none" is not supported; remove it only if the service may reach the network')
    if mode.text not in ("", "host", "bridge"):
        raise SettingRejected(
            mode, f"{mode.quoted} is not supported; use host or bridge, or remove it and use service names"
        )
    job.set("container.network", mode.text, mode)


def translate_extra_hosts(bundle: BundleDraft, job: JobDraft) -> None:
    for host in job.service["extra_hosts"].children:
        for address in host.children[:1]:
            job.put("container.extraHosts", host.key, address.text, host)
        for address in host.children[1:]:
            bundle.warn(address, f"{address.quoted} is ignored: a host name has only one address")


def translate_ports(bundle: BundleDraft) -> None:
    publishers: dict[tuple[str, str], tuple[JobDraft, str]] = {}
    for job in bundle.jobs.values():
        if job.service["ports"].children and job.service["network_mode"].text == "host":
            bundle.warn(job.service["ports"], "ignored: with network_mode: host, the service uses the node's ports")
            continue
        for ports in _ranges([port for port in job.service["ports"].children if not _lacks_host_port(port)]):
            with bundle.reporting():
                mappings = []
                for port in ports:
                    mapping, key = _mapping(bundle, job, port, port), (port["published"].text, _protocol(port))
                    if key not in publishers:
                        mappings.append(mapping)
                    first, first_mapping = publishers.setdefault(key, (job, mapping))
                    if first is not job or first_mapping != mapping:
                        number = port["published"].quoted
                        raise SettingRejected(port, f'port {number} is already published by "{first.service.key}"')
                if len(mappings) == len(ports) > MAX_LISTED_PORTS:
                    mappings = [_mapping(bundle, job, ports[0], ports[-1])]
                for mapping in mappings:
                    job.add("requirements.requiredHostPorts", mapping, ports[0])


def choose_host_ports(bundle: BundleDraft) -> None:
    """Publish the ports that name no host port. Reordering the services must not change the result."""
    for job in sorted(bundle.jobs.values(), key=lambda job: job.name):
        if job.service["network_mode"].text == "host":
            continue
        with bundle.reporting():
            ports = list(filter(_lacks_host_port, job.service["ports"].children))
            if len(ports) > MAX_LISTED_PORTS:
                problem = f"rmctl chooses at most {MAX_LISTED_PORTS} host ports per service"
                raise SettingRejected(ports[0], f'{problem}; name them, as in "8000-8099:8000-8099"')
            for port in ports:
                number, step = derive_port(bundle, job, port, _protocol(port)), "+" if replica_count(job) > 1 else ""
                mapping = f"{_address_prefix(port)}{number}{step}:{port['target'].text}/{_protocol(port)}"
                job.add("requirements.requiredHostPorts", mapping, port)


def _lacks_host_port(port: Setting) -> bool:
    return not str(value_of(port["published"].node) or "").strip("0")


def _ranges(ports: list[Setting]) -> Iterator[list[Setting]]:
    """Group the consecutive ports into which the loader has split each range."""

    def range_of(item: tuple[int, Setting]) -> Hashable:
        index, port = item
        address, protocol, *numbers = (
            str(value_of(port[key].node)) for key in ("host_ip", "protocol", "published", "target")
        )
        offsets = [int(number) - index if NUMBER.fullmatch(number) else (index,) for number in numbers]
        return port.node.location, address, protocol, *offsets

    return ([port for _, port in group] for _, group in groupby(enumerate(ports), range_of))


def _mapping(bundle: BundleDraft, job: JobDraft, first: Setting, last: Setting) -> str:
    """Return the entry of `requiredHostPorts` for the ports from `first` to `last`."""
    if not first["published"].text.isdigit():
        raise SettingRejected(first, 'rmctl does not choose from a range of host ports; name one, as in "8080:80"')
    prefix = _address_prefix(first)
    if job.entry.get("count", 1) > 1 and not bundle.is_spread:
        raise SettingRejected(
            first,
            "several replicas cannot share a host port; omit it to give each its own, or publish the port of a proxy",
        )
    sides = [first[key].text + ("" if last is first else f"-{last[key].text}") for key in ("published", "target")]
    return f"{prefix}{':'.join(sides)}/{_protocol(first)}"


def _address_prefix(port: Setting) -> str:
    address = port["host_ip"]
    if address.text not in (*ALL_ADDRESSES, LOOPBACK):
        remedy = f"remove the address to publish on the node's own, or use {LOOPBACK}"
        raise SettingRejected(port, f"cannot publish on {address.quoted}; {remedy}")
    return f"{LOOPBACK}:" if address.text == LOOPBACK else ""


def _protocol(port: Setting) -> str:
    return port["protocol"].text or "tcp"


def translate_aliases(bundle: BundleDraft) -> None:
    """Give each job the other names under which compose would resolve its service."""
    owners = {job.name: job for job in bundle.jobs.values()}
    for job, name, origin in _aliases(bundle):
        if job.service["network_mode"].text or name.lower() in ("", job.name, "localhost"):
            continue
        owner = owners.setdefault(name.lower(), job)
        with bundle.reporting():
            if owner is job:
                job.add("container.aliases", name, origin)
            elif origin.key == "hostname":
                bundle.warn(origin, f'other services resolve this name to "{owner.service.key}"')
            else:
                raise SettingRejected(
                    origin, f'"{name}" already resolves to "{owner.service.key}"; use a different name'
                )


def _aliases(bundle: BundleDraft) -> Iterator[tuple[JobDraft, str, Setting]]:
    """Yield the names in order of precedence."""
    jobs = bundle.jobs.values()
    yield from ((job, job.service.key, job.service) for job in jobs)
    for job in jobs:
        aliases = (alias for network in job.service["networks"].children for alias in network["aliases"].children)
        for setting in (job.service["container_name"], *aliases):
            with bundle.reporting():
                yield job, setting.text, setting
        for link in job.service["links"].children:
            with bundle.reporting():
                service, _, alias = link.text.partition(":")
                target = bundle.jobs.get(service)
                if target is None or any(end.service["network_mode"].text for end in (job, target)):
                    bundle.warn(link, "has no host name, because the services are not both on the private network")
                else:
                    yield target, alias, link
    yield from ((job, job.entry.get("container", {}).get("hostname", ""), job.service["hostname"]) for job in jobs)


def check_network_names(bundle: BundleDraft) -> None:
    for network in bundle.document["networks"].children:
        if bundle.has_custom_name(network):
            bundle.warn(network["name"], f"ignored: the network is private to this bundle; {USE_PUBLISHED_PORTS}")
