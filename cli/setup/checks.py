"""Pure checks of a plan, which give each reason to refuse it with its remedy."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import PurePath

from rmctl.api.pinned_authority import is_same_authority
from rmctl.cli.errors import REFUSED, CliError
from rmctl.cli.setup.host.facts import REHEARSAL_PARENT
from rmctl.cli.setup.host.releases import requirement_names
from rmctl.cli.setup.host.server_api import FleetFacts
from rmctl.cli.setup.inputs import BackupSource
from rmctl.cli.setup.plan import AGENT_PORT, WILDCARDS, HostPlan, SetupPlan, list_candidate_addresses, parse_endpoints
from rmctl.cli.setup.wheels import list_missing_wheels
from rmctl.controllers.definitions.files.discovery import DIRECTORY
from rmctl.controllers.definitions.files.loading import SUFFIX
from rmctl.resources import registry, selectors
from rmctl.resources.commands import quoted
from rmctl.resources.installation import PREFIX, PROGRAM, RELEASES, REQUIREMENTS, SERVER_DATA, UNITS
from rmctl.resources.kinds.pool import Disconnect
from rmctl.resources.names import label_problem, to_display_name
from rmctl.resources.quantities import format_bytes
from rmctl.resources.records.messages import abridged
from rmctl.resources.version import is_older

REFERENCE = "docs/reference/installation.md"
GIT_SYNC = "git-sync"
MIN_SYSTEMD_VERSION = 246
"""The first with the units' `%l`."""
OLDEST_ADOPTED_VERSION = "0.3.0"
RELEASE_BYTES = 400 * 1024 * 1024
"""An installed release, and its wheels during the installation."""
MIN_AGENT_TIMEOUT_SECONDS = 8.0
RECONNECT_SECONDS = 10.0
"""The old server's shutdown, and the longest pause between an agent's connection attempts."""
MAX_NAMED = 5
MIN_OWNER_SYSTEMD_VERSION = 249
DISABLE_SERVER = "`systemctl disable --now rmctl-server`"
NOT_RESTORED = "nothing was restored, and no node was changed"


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
        _restore,
        _repair,
        _settings,
        _owners,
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
        yield describe_old_systemd(version)
    if PurePath(python).parts[1] in ("home", "root"):
        yield f"{python} is in a home directory, which the units cannot read; install Python under /usr or /opt"


def describe_old_systemd(version: int) -> str:
    return f"systemd {version} is too old; upgrade to a distribution with {MIN_SYSTEMD_VERSION} or newer"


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
    if host.lacks_venv and not (host.distribution and host.distribution.manager == "apt"):
        yield f"{facts.python.executable} lacks the module ensurepip; install its package, or pass --wheels"
    if host.distribution is None and host.missing_programs:
        yield f"setup does not know this distribution's packages; install {', '.join(host.missing_programs)}"
    elif host.installs_restic and "restic" not in host.packages:
        yield "backups need restic, which this distribution does not package; put its binary in /usr/local/bin"
    if host.stages and files is not None and (missing := list_missing_wheels(lock, files, facts.python)):
        platform = f"Python 3.{facts.python.minor} on {facts.python.architecture}"
        yield f"--wheels lacks {abridged(missing, MAX_NAMED)} for {platform}; see {REFERENCE}#hosts-without-an-index"
    lost = set(facts.added_packages) - requirement_names("\n".join((lock, facts.requirements, *host.extras)))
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
        if server and server.running and plan.request.restore:
            yield f"its server is running; {advise_on_live_server(plan.request.restore)}"
        elif server and (server.running or not server.is_disabled or host.agent is None):
            remedy = f"name it first, or leave it out, or if it has been replaced, run {DISABLE_SERVER} there"
            yield f"it has a server; {remedy}"
    elif server is None:
        listeners = parse_endpoints([*plan.settings.after["http"], *plan.settings.after.get("agents", ())])
        for port in sorted({listener.port for listener in listeners}.intersection(host.facts.listening_ports)):
            yield f"port {port} is in use; stop the program that `ss -ltnp` shows for it"
    elif server.has_store_url or plan.settings.before.get("store") or (plan.fleet and plan.fleet.uses_postgres):
        yield f"the server uses PostgreSQL, whose servers must all stop together; use the steps in {REFERENCE}"
    elif plan.fleet and plan.fleet.version != (own := plan.request.wheel.version):
        nodes = plan.unnamed_nodes.items()
        if old := [name for name, node in nodes if node.version and is_older(node.version, _previous_version(own))]:
            remedy = (
                f"name them too; if they are cloud instances, first set up version {_previous_version(own)}, "
                "and replace them"
            )
            yield f"these nodes would fall two versions behind the server: {abridged(old, MAX_NAMED)}; {remedy}"


def advise_on_live_server(source: BackupSource) -> str:
    backup = quoted("backup", "FILE" if source.file else "")
    steps = f"run {backup}, and then {DISABLE_SERVER} on its machine"
    return f"to replace it, {steps}; see docs/upgrading.md#move-the-server"


def _previous_version(version: str) -> str:
    major, minor = map(int, re.findall(r"\d+", version)[:2])
    return f"{major}.{minor - 1}" if minor else str(major - 1)


def _restore(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    source = plan.request.restore
    server = host.facts.server
    if host is not plan.head or server is None:
        return
    if source is None:
        if server.restored_from and host.server == "install":
            yield "a restore was interrupted there; repeat that command, with its --restore"
    elif host.server != "install":
        is_finished = plan.fleet and not plan.fleet.is_paused and not any(each.is_redirected for each in plan.hosts)
        if server.restored_from != source.name or is_finished:
            yield "it already has a database, which setup never replaces; name an empty machine, or omit --restore"
    elif server.data != SERVER_DATA:
        yield f"its server is set up for {server.data}; name an empty machine, or see docs/upgrading.md#restore"


def _repair(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    """A stopped server is started only on evidence that it has not been replaced."""
    server = host.facts.server
    if host.server != "start" or server is None or plan.request.restore:
        return
    version = host.facts.versions.get(host.facts.linked or "")
    others = set(plan.stored.database.nodes if plan.stored.database else ()) - {host.facts.name}
    if server.is_disabled:
        remedy = "name the server that has replaced it, or if none has, run `systemctl enable rmctl-server` there"
        yield f"the server is stopped and disabled; {remedy}"
    elif version != plan.request.wheel.version:
        remedy = "run `systemctl start rmctl-server` there, after reinstalling its Python if that is gone"
        yield f"the server is stopped, and has another version, whose upgrade cannot be rehearsed; {remedy}"
    elif others and others.isdisjoint(each.facts.name for each in plan.hosts if each.facts.agent):
        remedy = f"name them too: {abridged(sorted(others), MAX_NAMED)}"
        yield f"the server is stopped, and only its nodes can tell whether another has replaced it; {remedy}"


def _settings(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    if host is not plan.head:
        return
    if plan.settings.files and host.facts.server and host.facts.server.has_own_command:
        yield "a drop-in replaces the server's ExecStart; move its flags to RMCTL_SERVER_FLAGS in /etc/rmctl/server.env"
    if plan.request.members not in ("", plan.settings.owner_group):
        yield "the server's settings file is not valid TOML; send a correct one with --config"
    if plan.settings.changes("agents") and plan.fleet:
        yield from _dropped_listeners(plan, plan.fleet)
    if plan.fleet and plan.added_nodes and plan.fleet.takes_own_machines.get(plan.request.pool) is False:
        yield f"pool/{plan.request.pool} has no fixed tier for your own machines; add one, or choose another --pool"
    if plan.stored.database:
        yield from list_kinds_in_use(plan, plan.stored.database.kinds)


def _dropped_listeners(plan: SetupPlan, fleet: FleetFacts) -> Iterator[str]:
    """A server that comes back without its nodes would replace their jobs. Unnamed nodes may use any listener."""
    named = [server for host in plan.hosts if host.facts.agent for server in host.facts.agent.servers]
    listeners = parse_endpoints(plan.settings.after.get("agents", ()))
    for used in sorted(set(parse_endpoints(fleet.agent_listeners if plan.unnamed_nodes else named))):
        # A loopback listener has no TLS, so a wildcard does not replace it.
        hosts = (used.host,) if used.is_loopback else (used.host, *WILDCARDS)
        if not any(listener.port == used.port and listener.host in hosts for listener in listeners):
            yield f'the new settings would cut off the nodes that connect to {used}; keep "{used}" in agents'


def list_kinds_in_use(plan: SetupPlan, stored_kinds: Sequence[str]) -> Iterator[str]:
    """Report each kind that has resources, and whose definition would be removed.

    A running server can plan what the shipped `git-sync` would do instead, which is checked just before the switch.
    """
    for kind in list_removed_kinds(plan, stored_kinds):
        if kind != GIT_SYNC or plan.fleet is None:
            remedy = f"add its file, or first delete what {quoted('get', kind, '-A')} lists"
            yield f"--definitions lacks the kind {kind}, which still has resources; {remedy}"


def list_removed_kinds(plan: SetupPlan, stored_kinds: Sequence[str]) -> list[str]:
    if plan.new_definitions is None:
        return []
    removed = _defined_kinds(plan.stored.definitions) - _defined_kinds(plan.new_definitions)
    return sorted(removed.intersection(stored_kinds))


def _defined_kinds(files: Iterable[str]) -> set[str]:
    paths = (path for path in map(PurePath, files) if str(path.parent) == DIRECTORY and path.name.endswith(SUFFIX))
    return {registry.stored_name(path.name.removesuffix(SUFFIX)) for path in paths}


def _owners(_plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    if not host.gains_owners:
        return
    if host.facts.systemd_version < MIN_OWNER_SYSTEMD_VERSION:
        yield f"an owner node needs systemd {MIN_OWNER_SYSTEMD_VERSION} or newer; upgrade the host, or leave it out"
    if host.node and host.node.job_count:
        yield describe_busy_node(host)


def describe_busy_node(host: HostPlan) -> str:
    remedy = f"run {quoted('drain', host.facts.name)} first, and {quoted('uncordon', host.facts.name)} afterwards"
    return f"it cannot become an owner node while it has jobs; {remedy}"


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
    if problem := _find_database_mismatch(plan, host):
        yield problem
    if problem or host.agent is None or plan.is_fleet_unknown:
        return
    agent, node, ref = host.facts.agent, host.node, f"node/{host.facts.name}"
    rejoin = "rejoin it by hand (see docs/nodes.md#join-by-hand)"
    if agent and _has_other_server(plan, host):
        remedy = "name that server first, or add --restore"
        yield f"its agent belongs to a server that is not on {plan.head.target}; {remedy}"
    elif node is None:
        # A removed node keeps its jobs' directories, and `setup` configures its agent again before it joins.
        if agent and agent.has_jobs and (agent.has_credential or agent.store_id or agent.is_adopted):
            yield f"the server has no {ref}, so joining would remove the jobs that are left on this host; {rejoin}"
    elif node.is_launched:
        yield f"{ref} is a cloud instance, which its tier installs and replaces; leave it out"
    elif node.machine_id != host.facts.machine_id:
        removal = quoted("delete", ref) if agent or host.facts.server else quoted("setup --remove", host.target)
        yield f"{ref} is another machine; rename this host, or if that machine is gone, run {removal}"
    elif not (agent and agent.has_credential):
        yield f"{ref} exists, but rmctl-agent.service does not have its credential; {rejoin}"


def _find_database_mismatch(plan: SetupPlan, host: HostPlan) -> str | None:
    agent = host.facts.agent
    database = plan.stored.database
    if agent is None or database is None or not agent.store_id:
        return None
    if agent.store_id != database.store_id:
        origin = "the backup" if plan.request.restore else f"the server on {plan.head.target}"
        return f"its agent belongs to another fleet than {origin}; leave it out"
    if agent.epoch > database.epoch:
        remedy = f"name that server first, and run {DISABLE_SERVER} on {plan.head.target}"
        return f"its agent now uses a server that was restored later, at {', '.join(agent.servers)}; {remedy}"
    return None


def _has_other_server(plan: SetupPlan, host: HostPlan) -> bool:
    agent = host.facts.agent
    assert agent is not None
    if plan.fleet is None:
        return agent.has_credential or (agent.is_adopted and host is plan.head and host.facts.server is None)
    if plan.request.restore and agent.store_id:  # it has matched the backup's, which may lack the CA
        return False
    return bool(agent.authority) and not is_same_authority(agent.authority, plan.fleet.authority)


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
            remedy = f'add "PRIVATE_IP:{AGENT_PORT}" to the setting agents, with --config'
            yield f"the server has no address for other hosts' agents; {remedy}"


def _describe_addresses(plan: SetupPlan, host: HostPlan) -> str:
    network, addresses = plan.request.network, ", ".join(host.facts.addresses)
    if candidates := list_candidate_addresses(host.facts, network):
        return f"it has several possible addresses ({', '.join(candidates)}); choose one with --network CIDR"
    if network:
        return f"none of its addresses ({addresses}) is in {network}; correct --network"
    other = "--network 127.0.0.0/8 for a single host" if len(plan.hosts) == 1 else "--network CIDR to use a public one"
    return f"none of its addresses ({addresses}) is private; add one (see docs/systemd.md#wireguard), or pass {other}"


def _edge(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    if not host.joins_edge or plan.is_fleet_unknown:
        return
    if host.agent is None:
        yield "the server's host has no agent, so it cannot be an edge node; pass another host to --edge"
    if host.facts.agent and host.facts.agent.owner_group:
        yield "it is an owner node, on which the proxy would run as root; pass another host to --edge"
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
