"""Translates networks, host names and published ports."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.setting import Rejected, Setting

LOOPBACK = "127.0.0.1"
ALL_ADDRESSES = ("", "0.0.0.0", "::")  # noqa: S104


def translate_network_mode(_bundle: BundleDraft, job: JobDraft) -> None:
    mode = job.service["network_mode"]
    if mode.text not in ("", "host", "bridge"):
        raise Rejected(mode, f"{mode.quoted} is not supported; use host or bridge, or remove it and use service names")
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
        for port in job.service["ports"].children:
            with bundle.reporting():
                if job.service["network_mode"].text == "host":
                    bundle.warn(
                        job.service["ports"], "ignored: with network_mode: host, the service uses the node's ports"
                    )
                    continue
                published, protocol = port["published"], port["protocol"].text or "tcp"
                mapping = f"{_node_side(job, port)}:{port['target'].text}/{protocol}"
                first, first_mapping = publishers.setdefault((published.text, protocol), (job, mapping))
                if first is not job or first_mapping != mapping:
                    raise Rejected(port, f'port {published.quoted} is already published by "{first.service.key}"')
                job.add("requirements.requiredHostPorts", mapping, port)


def _node_side(job: JobDraft, port: Setting) -> str:
    published, address = port["published"].text, port["host_ip"].text
    if not published.isdigit() or not published.strip("0"):
        raise Rejected(port, 'rmctl does not choose host ports; name one, as in "8080:80"')
    if address not in (*ALL_ADDRESSES, LOOPBACK):
        raise Rejected(port, f"cannot publish on {port['host_ip'].quoted}; remove the address, or use {LOOPBACK}")
    if job.entry.get("count", 1) > 1:
        raise Rejected(port, "several replicas cannot share a host port; publish the port of a proxy service instead")
    return f"{LOOPBACK}:{published}" if address == LOOPBACK else published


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
                raise Rejected(origin, f'"{name}" already resolves to "{owner.service.key}"; use a different name')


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


def check_networks(bundle: BundleDraft) -> None:
    networks = bundle.document["networks"]
    for network in networks.children[1:2]:
        bundle.warn(
            Setting(network.node, networks.path), "the networks become one, so all services can reach each other"
        )
    for network in networks.children:
        if bundle.has_custom_name(network):
            bundle.warn(network["name"], "ignored: the network is private to this bundle")
