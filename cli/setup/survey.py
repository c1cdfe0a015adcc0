"""Connects to every host, reads its facts, and returns a plan that has passed the checks."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing

from rmctl.cli.output.terminal import print_info, safe
from rmctl.cli.setup.checks import OLDEST_ADOPTED_VERSION, SetupRefused, advise_on_live_server, list_problems
from rmctl.cli.setup.connection import SHELL_SCRIPT, Connection, HostError, SudoPasswords, login_script
from rmctl.cli.setup.context import list_answering_contexts
from rmctl.cli.setup.fitness import advise_opening
from rmctl.cli.setup.host import configuration, facts, server_api, system
from rmctl.cli.setup.plan import SetupPlan, SetupRequest, StoredFacts, make_plan, parse_endpoints
from rmctl.cli.setup.settings import parse_stored
from rmctl.resources.version import is_older
from rmctl.store.capacity import offline_facts

LOCK_TIMEOUT_SECONDS = 300


class Hosts:
    """The connections of one run. Each host stays locked until `cleanup` exits."""

    def __init__(self, targets: Sequence[str], cleanup: ExitStack, *, accepts_prerelease: bool) -> None:
        self._targets = targets
        self._cleanup = cleanup
        self._script = login_script(accepts_prerelease=accepts_prerelease)
        self._passwords = SudoPasswords()
        self._run_id = secrets.token_hex(8)
        self._locked: dict[str, Connection] = {}

    def connect(self) -> tuple[dict[str, Connection], list[HostError]]:
        """Return the hosts that are locked, and the errors of the others. Another call tries those again."""
        errors = []
        for target in self._targets:  # one at a time, because ssh and sudo may ask questions
            if target in self._locked:
                continue
            connection = self._cleanup.enter_context(closing(Connection(target, self._script)))
            try:
                connection.log_in(self._passwords)
                _lock(connection, self._run_id)
                self._locked[target] = connection
            except HostError as error:
                errors.append(error)
        if self._targets[0] not in self._locked:
            return {}, errors
        return {target: self._locked[target] for target in self._targets if target in self._locked}, errors

    def run_steps(self, steps: Mapping[str, str]) -> None:
        """Run a shell step on each of these hosts, concurrently. Raises HostError."""
        with ExitStack() as cleanup:
            started = []
            for target, step in steps.items():
                started.append(cleanup.enter_context(closing(Connection(target, SHELL_SCRIPT))))
                started[-1].start_step(step, self._passwords)
            for connection in started:
                connection.wait_for_step()


def survey(
    request: SetupRequest, connections: Mapping[str, Connection], hint: str, known_problems: Sequence[str] = ()
) -> SetupPlan:
    """Raises SetupRefused with the problems of all hosts. `hint` says what has been changed so far."""
    hosts, problems = {}, list(known_problems)
    for target, connection in connections.items():
        try:
            hosts[target] = connection.call(facts.read_facts)
        except HostError as error:
            problems.append(error.message)
    server = next(iter(connections.values()), None)
    if server is None or server.target not in hosts:
        raise SetupRefused(problems, hint=hint)
    head = hosts[server.target]
    try:
        plan = make_plan(request, hosts, _find_fleet(server, head), _read_stored(request, server, head.server))
        problems += list_problems(plan)
        problems += _test_groups(plan, connections)
        problems = problems or _find_other_servers(plan, connections)
        problems += _test_paths(plan, connections)
        problems = problems or wait_for_agents(plan, server)
    except HostError as error:
        problems.append(error.message)
    if problems:
        raise SetupRefused(problems, hint=hint)
    return plan


def _lock(connection: Connection, run_id: str) -> None:
    if connection.call(system.lock, run_id, 0.5):
        return
    print_info(safe(f"{connection.target}: waiting for another run of setup, or for its last step, to finish"))
    if not connection.call(system.lock, run_id, LOCK_TIMEOUT_SECONDS):
        raise HostError(connection.target, f"another run of setup holds {system.LOCK_FILE}; end it, or try again later")


def _find_fleet(connection: Connection, head: facts.HostFacts) -> server_api.FleetFacts | None:
    if head.server is None or head.server.running is None:
        return None
    if any(is_older(version, OLDEST_ADOPTED_VERSION) for version in head.versions.values()):
        return None
    return connection.call(server_api.read_fleet, head.server.data)


def _read_stored(request: SetupRequest, connection: Connection, server: facts.Server | None) -> StoredFacts:
    if server is None or not server.database_bytes:
        unpacked = request.restore.unpacked if request.restore else None
        return StoredFacts(unpacked.database, unpacked.definitions, unpacked.roles) if unpacked else StoredFacts()
    if server.running and request.restore is None and request.definitions is None:
        return StoredFacts()
    definitions = {} if request.definitions is None else connection.call(configuration.read_installed_definitions)
    database = connection.call(offline_facts.read_database, server.data)
    if request.restore is None:
        return StoredFacts(database, definitions)
    return StoredFacts(database, definitions, connection.call(offline_facts.read_roles, server.data))


def _test_groups(plan: SetupPlan, connections: Mapping[str, Connection]) -> Iterator[str]:
    group = plan.settings.owner_group
    for host in plan.hosts:
        needs_group = host.gains_owners or (host is plan.head and plan.request.members)
        if needs_group and not connections[host.target].call(facts.has_group, group):
            yield f'{host.target}: it has no group "{group}"; create it, with the same accounts on every machine'


def _find_other_servers(plan: SetupPlan, connections: Mapping[str, Connection]) -> list[str]:
    """Before a restore or a repair, look for a server wherever the nodes, the backup or the client know of one."""
    source = plan.request.restore
    if not (source or plan.is_fleet_unknown):
        return []
    agents = {host.target: host.facts.agent for host in plan.hosts if host.facts.agent}
    witnesses = {endpoint: target for target, agent in agents.items() for endpoint in parse_endpoints(agent.servers)}
    authorities = {agent.authority for agent in agents.values()}
    if source and source.unpacked:
        listeners = (parse_stored(source.unpacked.settings) or {}).get("agents", ())
        witnesses = dict.fromkeys(parse_endpoints(listeners), plan.head.target) | witnesses
        authorities.add(source.unpacked.authority)
    answering = [
        str(endpoint)
        for endpoint, target in witnesses.items()
        if connections[target].call(facts.is_answering, *endpoint, list(plan.head.facts.addresses))
    ]
    if plan.fleet is None and not answering:
        answering += list_answering_contexts(authorities - {""})
    remedy = advise_on_live_server(source) if source else "name that server first"
    return [f"the fleet's server is answering at {address}; {remedy}" for address in answering]


def _test_paths(plan: SetupPlan, connections: Mapping[str, Connection]) -> Iterator[str]:
    """Report the new and the redirected nodes that cannot reach the server."""
    endpoint, server = plan.agent_endpoint, connections[plan.head.target]
    hosts = [host for host in plan.hosts if host.agent == "install" or host.is_redirected]
    if endpoint is None or endpoint.is_loopback or not hosts:
        return
    if endpoint.port not in plan.head.facts.listening_ports:
        server.call(facts.listen, *endpoint)
    elif plan.settings.changes("agents"):
        return  # the server has the port, but perhaps not yet this address
    for host in hosts:
        if why := connections[host.target].call(facts.find_connection_problem, *endpoint):
            remedy = "open that port in the firewall, or choose another network with --network"
            if plan.head.facts.has_firewalld:
                remedy = f"on {plan.head.target}, {advise_opening([endpoint.port])}"
            yield f"{host.target}: cannot reach the server at {endpoint}: {why}; {remedy}"
    server.call(facts.stop_listening)


def wait_for_agents(plan: SetupPlan, server: Connection) -> list[str]:
    """Give the running agents time to connect, and return a problem for each that does not."""
    running = (host for host in plan.hosts if plan.fleet and host.agent not in (None, "install", "start"))
    targets = {host.facts.name: host.target for host in running if not host.is_redirected}
    missing = server.call(server_api.wait_for_agents, plan.server_data, list(targets)) if targets else []
    problem = "the agent is running, but is not connected to the server; see `journalctl -u rmctl-agent` there"
    return [f"{targets[node]}: {problem}" for node in missing]
