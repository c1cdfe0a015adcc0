"""Connects to every host, reads its facts, and returns a plan that has passed the checks."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing

from rmctl.cli.output.terminal import print_info, safe
from rmctl.cli.setup.checks import OLDEST_ADOPTED_VERSION, SetupRefused, list_problems
from rmctl.cli.setup.connection import Connection, HostError, SudoPasswords
from rmctl.cli.setup.host import facts, server_api, system
from rmctl.cli.setup.plan import SetupPlan, SetupRequest, make_plan
from rmctl.resources.version import is_older

LOCK_TIMEOUT_SECONDS = 300


def survey(
    request: SetupRequest, targets: Sequence[str], cleanup: ExitStack
) -> tuple[SetupPlan, dict[str, Connection]]:
    """The hosts stay locked until `cleanup` exits. Raises SetupRefused with the problems of all hosts."""
    connections, hosts, problems = {}, {}, []
    passwords, run_id = SudoPasswords(), secrets.token_hex(8)
    for target in targets:  # one at a time, because ssh and sudo may ask questions
        connection = connections[target] = cleanup.enter_context(closing(Connection(target)))
        try:
            connection.log_in(passwords)
            _lock(connection, run_id)
            hosts[target] = connection.call(facts.read_facts)
        except HostError as error:
            problems.append(error.message)
    if targets[0] not in hosts:
        raise SetupRefused(problems)
    try:
        plan = make_plan(request, hosts, _find_fleet(connections[targets[0]], hosts[targets[0]]))
        problems += list_problems(plan)
        problems += _test_paths(plan, connections)
        problems = problems or wait_for_agents(plan, connections[targets[0]])
    except HostError as error:
        problems.append(error.message)
    if problems:
        raise SetupRefused(problems)
    return plan, connections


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


def _test_paths(plan: SetupPlan, connections: Mapping[str, Connection]) -> Iterator[str]:
    """Report the new nodes that cannot reach the server."""
    endpoint, server = plan.agent_endpoint, connections[plan.head.target]
    if endpoint is None or endpoint.is_loopback or plan.is_fleet_unknown:
        return
    if plan.fleet is None and endpoint.port not in plan.head.facts.listening_ports:
        server.call(facts.listen, *endpoint)
    for host in plan.hosts:
        if host.agent == "install" and (why := connections[host.target].call(facts.find_connection_problem, *endpoint)):
            remedy = "open that port in the firewall, or choose another network with --network"
            yield f"{host.target}: cannot reach the server at {endpoint}: {why}; {remedy}"
    server.call(facts.stop_listening)


def wait_for_agents(plan: SetupPlan, server: Connection) -> list[str]:
    """Give the running agents time to connect, and return a problem for each that does not."""
    targets = {host.facts.name: host.target for host in plan.hosts if host.agent not in (None, "install", "start")}
    missing = server.call(server_api.wait_for_agents, plan.server_data, list(targets)) if targets else []
    problem = "the agent is running, but is not connected to the server; see `journalctl -u rmctl-agent` there"
    return [f"{targets[node]}: {problem}" for node in missing]
