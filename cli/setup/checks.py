"""Pure checks of a plan, which give each reason to refuse it with its remedy."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import PurePath

from rmctl.cli.errors import REFUSED, CliError
from rmctl.cli.setup.host.facts import REHEARSAL_PARENT
from rmctl.cli.setup.host.releases import requirement_names
from rmctl.cli.setup.host.server_api import FleetFacts
from rmctl.cli.setup.plan import AGENT_PORT, API_PORT, HostPlan, SetupPlan, list_candidate_addresses
from rmctl.cli.setup.wheels import list_missing_wheels
from rmctl.resources import selectors
from rmctl.resources.commands import quoted
from rmctl.resources.installation import PREFIX, PROGRAM, RELEASES, REQUIREMENTS, UNITS
from rmctl.resources.kinds.pool import Disconnect
from rmctl.resources.names import label_problem, to_display_name
from rmctl.resources.quantities import format_bytes
from rmctl.resources.records.messages import abridged
from rmctl.resources.version import is_older

REFERENCE = "docs/reference/installation.md"
MIN_SYSTEMD_VERSION = 246
"""The first with the units' `%l`."""
OLDEST_ADOPTED_VERSION = "0.3.0"
RELEASE_BYTES = 400 * 1024 * 1024
"""An installed release, and its wheels during the installation."""
MIN_AGENT_TIMEOUT_SECONDS = 8.0
RECONNECT_SECONDS = 10.0
"""The old server's shutdown, and the longest pause between an agent's connection attempts."""
MAX_NAMED = 5


class SetupRefused(CliError):
    exit_code = REFUSED
    reason = "Refused"

    def __init__(self, problems: Sequence[str], *, hint: str = "nothing was changed") -> None:
        super().__init__(problems[0], hint=hint)
        self._problems = problems

    def lines(self) -> Sequence[str]:
        return self._problems


def list_problems(plan: SetupPlan) -> list[str]:
    checks = (
        _system,
        _disk_space,
        _packages,
        _installation,
        _server,
        _identity,
        _membership,
        _network,
        _edge,
        _timeouts,
    )
    return [f"{host.target}: {problem}" for host in plan.hosts for check in checks for problem in check(plan, host)]


def _system(_plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    version, python = host.facts.systemd_version, host.facts.python.executable
    if version < MIN_SYSTEMD_VERSION:
        yield f"systemd {version} is too old; upgrade to a distribution with {MIN_SYSTEMD_VERSION} or newer"
    if PurePath(python).parts[1] in ("home", "root"):
        yield f"{python} is in a home directory, which the units cannot read; install Python under /usr or /opt"


def _disk_space(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    needs = {RELEASES: RELEASE_BYTES} if host.stages else {}
    if host.server == "upgrade" and host.facts.server:
        # A migration writes a backup and a log. The rehearsal does so too, beside its copy.
        size = host.facts.server.database_bytes
        needs |= {REHEARSAL_PARENT: 3 * size, plan.server_data: 2 * size}
    totals: Counter[int] = Counter()
    for path, size in needs.items():
        totals[host.facts.disks[path].device] += size
    for path in needs:
        disk = host.facts.disks[path]
        if (needed := totals.pop(disk.device, 0)) > disk.free_bytes:
            free = format_bytes(disk.free_bytes)
            yield f"the disk of {path} has {free} free, but {format_bytes(needed)} is needed; free some space"


def _packages(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    facts, lock, files = host.facts, plan.request.wheel.lock, plan.request.wheel_files
    wanted = [
        *host.venv_packages,
        *host.proxy_packages,
        *(("docker", "restic", "rsync") if host.installs_docker else ()),
    ]
    if wanted and "apt-get" not in facts.programs:
        yield f"there is no apt; install these packages or their equivalents: {', '.join(wanted)}"
    if host.stages and files is not None and (missing := list_missing_wheels(lock, files, facts.python)):
        platform = f"Python 3.{facts.python.minor} on {facts.python.architecture}"
        yield f"--wheels lacks {abridged(missing, MAX_NAMED)} for {platform}; see {REFERENCE}#hosts-without-an-index"
    lost = set(facts.added_packages) - requirement_names(lock) - requirement_names(facts.requirements)
    if lost and facts.versions.keys() != {host.release}:
        yield f"the new release would lack {', '.join(sorted(lost))}; add a line for each to {REQUIREMENTS} there"


def _installation(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    facts, own = host.facts, plan.request.wheel.version
    for version in sorted(set(facts.versions.values())):
        if is_older(own, version):
            yield f"its version {version} is newer than this client's {own}; upgrade the client"
        if is_older(version, OLDEST_ADOPTED_VERSION):
            yield f"its version {version} is too old to adopt; upgrade it by hand once (see {REFERENCE})"
    if facts.linked and facts.linked not in facts.versions:
        yield f"{PROGRAM} is not a link into a virtual environment; remove it, or reinstall it as in {REFERENCE}"
    for program in sorted({service.program for service in (facts.server, facts.agent) if service} - {PROGRAM}):
        yield f"a unit runs {program}, so it would not be upgraded; use {PROGRAM} in its ExecStart"
    if not all(service.logs_to_journal for service in (facts.server, facts.agent) if service):
        yield "a unit does not log to the journal, where its readiness is read; remove StandardOutput from its drop-in"
    for unit in facts.edited_units:
        yield (
            f"{unit} differs from the unit that its release shipped; move your changes to a drop-in with "
            f"`systemctl edit {unit}`, and copy the original from {facts.linked or PREFIX}/{UNITS}"
        )
    if host.stages and host.release in facts.versions:
        yield f"{host.release} is in use but incomplete; stop its units, and remove the directory"


def _server(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    server = host.facts.server
    if host is not plan.head:
        if server:
            yield "it has a server; name it first, or leave it out"
    elif server is None:
        for port in sorted({API_PORT, AGENT_PORT}.intersection(host.facts.listening_ports)):
            yield f"port {port} is in use; stop the program that `ss -ltnp` shows for it"
    elif server.has_store_url or (plan.fleet and plan.fleet.uses_postgres):
        yield f"the server uses PostgreSQL, whose servers must all stop together; use the steps in {REFERENCE}"
    elif host.server == "start":
        yield "the server is stopped, so its fleet cannot be checked; run `systemctl start rmctl-server` there"
    elif plan.fleet and plan.fleet.version != (own := plan.request.wheel.version):
        nodes = plan.unnamed_nodes.items()
        if old := [name for name, node in nodes if node.version and is_older(node.version, _previous_version(own))]:
            remedy = "name them too, or replace them if they are cloud instances"
            yield f"these nodes would fall two versions behind the server: {abridged(old, MAX_NAMED)}; {remedy}"


def _previous_version(version: str) -> str:
    major, minor = map(int, re.findall(r"\d+", version)[:2])
    return f"{major}.{minor - 1}" if minor else str(major - 1)


def _identity(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    facts = host.facts
    rename = "rename it with `hostnamectl set-hostname NAME`"
    if facts.agent:
        rename += ", and correct any --node in /etc/rmctl/agent.env"
    if host.agent and (problem := label_problem(facts.name)):
        yield f'its host name "{facts.name}" cannot name a node: {problem}; {rename}'
    for other in plan.hosts[: plan.hosts.index(host)]:
        if other.facts.machine_id == facts.machine_id:
            remedy = "name each host once, or give a clone a new /etc/machine-id"
            yield f"it has the same machine ID as {other.target}; {remedy}"
        elif other.facts.name == facts.name:
            yield f'it has the same host name as {other.target}, "{facts.name}"; {rename}'


def _membership(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    if host.agent is None or plan.is_fleet_unknown:
        return
    agent, node, ref = host.facts.agent, host.node, f"node/{host.facts.name}"
    rejoin = "rejoin it by hand (see docs/nodes.md#add-a-machine)"
    if agent and _has_other_server(plan, host):
        yield f"its agent belongs to a server that is not on {plan.head.target}; name that server first, or restore it"
    elif node is None:
        if agent and agent.has_jobs:
            yield f"the server has no {ref}, so joining would remove the jobs that are left on this host; {rejoin}"
    elif node.is_launched:
        yield f"{ref} is a cloud instance, which its tier installs and replaces; leave it out"
    elif node.machine_id != host.facts.machine_id:
        yield f"{ref} is another machine; rename this host, or if that machine is gone, run {quoted('delete', ref)}"
    elif not (agent and agent.has_credential):
        yield f"{ref} exists, but rmctl-agent.service does not have its credential; {rejoin}"


def _has_other_server(plan: SetupPlan, host: HostPlan) -> bool:
    agent = host.facts.agent
    assert agent is not None
    if plan.fleet is None:
        return agent.has_credential or (agent.is_adopted and host is plan.head and host.facts.server is None)
    return agent.authority not in ("", plan.fleet.authority)


def _network(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    if host.facts.agent and not host.facts.agent.owns_address:
        yield f'--address "{host.address}" is not an address of this host; correct it in /etc/rmctl/agent.env'
    if host.agent and host.address is None:
        yield _describe_addresses(plan, host)
    if host.agent == "install" and host is not plan.head and not plan.is_fleet_unknown:
        endpoint = plan.agent_endpoint
        if plan.head.facts.server is None:
            if endpoint and endpoint.is_loopback:
                yield "a loopback network has only one host; pass a --network that all hosts share"
        elif endpoint is None or endpoint.is_loopback:
            yield (
                f"the server has no address for other hosts' agents; add `--agents PRIVATE_IP:{AGENT_PORT}` "
                f"to /etc/rmctl/server.env on {plan.head.target}, and restart rmctl-server"
            )


def _describe_addresses(plan: SetupPlan, host: HostPlan) -> str:
    network, addresses = plan.request.network, ", ".join(host.facts.addresses)
    if candidates := list_candidate_addresses(host.facts, network):
        return f"it has several possible addresses ({', '.join(candidates)}); choose one with --network CIDR"
    if network:
        return f"none of its addresses ({addresses}) is in {network}; correct --network"
    other = "--network 127.0.0.0/8 for a single host" if len(plan.hosts) == 1 else "--network CIDR to use a public one"
    return f"none of its addresses ({addresses}) is private; add one (see docs/systemd.md#wireguard), or pass {other}"


def _edge(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    if not host.joins_edge:
        return
    if host.agent is None:
        yield "the server's host has no agent, so it cannot be an edge node; pass another host to --edge"
    if not selectors.parse(plan.edge.nodes).matches({**(host.node.labels if host.node else {}), "edge": "yes"}):
        yield f'the edge selects "{plan.edge.nodes}"; add the host without --edge, label its node, and then pass --edge'
    for port in sorted({plan.edge.http_port, plan.edge.https_port}.intersection(host.facts.listening_ports)):
        yield (
            f"the edge needs port {port}, which is in use; stop and disable the program that `ss -ltnp` shows for it, "
            "or first run this without --edge, and apply an edge with another httpPort and httpsPort"
        )


def _timeouts(_plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    if host.agent in ("upgrade", "restart") and host.agent_timeout_seconds < MIN_AGENT_TIMEOUT_SECONDS:
        yield "its pool's disconnect.lostSeconds leaves no time to undo a failed restart; raise it, or drain the node"


def find_outage_problem(fleet: FleetFacts, start_seconds: float) -> str | None:
    """Return which job its agent would stop while a server that starts this slowly is down, or None."""
    for name, node in fleet.nodes.items():
        limits = Disconnect.model_validate(node.disconnect)
        outage = limits.heartbeat_interval_seconds + start_seconds + RECONNECT_SECONDS
        if node.fenced_job and outage > limits.fence_seconds:
            return (
                f"node/{name} could be without a server for {outage:.0f}s, but stops "
                f"job/{to_display_name('job', node.fenced_job)} after {limits.fence_seconds:g}s (onDisconnect: stop); "
                "raise its pool's disconnect.lostSeconds and restart its agent, or stop the job"
            )
    return None
