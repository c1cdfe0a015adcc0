"""Carries out a plan.

There is no progress file: after an interruption, the next plan has what is left.
"""

from __future__ import annotations

import base64
import re
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import out, safe, warn
from rmctl.cli.setup.checks import SetupRefused, find_outage_problem
from rmctl.cli.setup.connection import Connection, HostError, resolve_host_name
from rmctl.cli.setup.fitness import list_warnings
from rmctl.cli.setup.host import facts, rehearsal, releases, server_api, services, system
from rmctl.cli.setup.plan import API_PORT, EDGE_LABEL, RESTART_TIMEOUT_SECONDS, HostPlan, SetupPlan
from rmctl.cli.setup.survey import wait_for_agents
from rmctl.cli.setup.wheels import is_compatible
from rmctl.resources.installation import GRANT_DOCKER, INSTALL_DOCKER

MAX_CONCURRENT_HOSTS = 8
CERTIFICATE_NAME = re.compile(r"[a-z0-9]+([.-]+[a-z0-9]+)*|[0-9a-f:]+")
RESUME = "fix that, and run the same command again to continue"
NOT_RESTARTED = "nothing was restarted, and the database is unchanged"


@dataclass(frozen=True)
class Installer:
    plan: SetupPlan
    connections: Mapping[str, Connection]
    wheel_directory: Path | None

    def run(self) -> None:
        pool = ThreadPoolExecutor(MAX_CONCURRENT_HOSTS)
        try:
            list(pool.map(self._stage, (host for host in self.plan.hosts if host.stages)))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # closing the connections ends the running calls
        self._update_server(self.plan.head)
        # An agent that restarted before it had reconnected would prolong the server's outage.
        if problems := wait_for_agents(self.plan, self._server):
            raise CliError(problems[0], hint=RESUME)
        for host in self.plan.hosts:
            self._prepare_node(host)
            self._update_agent(host)
            self._finish(host)

    @property
    def _server(self) -> Connection:
        return self.connections[self.plan.head.target]

    def _stage(self, host: HostPlan) -> None:
        wheel = self.plan.request.wheel
        paths = self.wheel_directory.glob("*.whl") if self.wheel_directory else ()
        files = {path.name: path.read_bytes() for path in paths if is_compatible(path.name, host.facts.python)}
        files[wheel.file_name] = wheel.content
        self._report(host, f"installing {host.release}")
        with self._step(host, "installing the release") as connection:
            if host.venv_packages:
                connection.call(system.apt_install, list(host.venv_packages))
            encoded = {name: base64.b64encode(content).decode() for name, content in files.items()}
            connection.call(releases.stage, host.release, wheel.file_name, encoded)

    def _update_server(self, host: HostPlan) -> None:
        if host.server == "unchanged":
            return
        if host.server != "install" and host.facts.server and (previous := host.facts.server.running):
            timeout_seconds = max(RESTART_TIMEOUT_SECONDS, 2 * self._rehearse(host))
            with self._step(host, "upgrading the server") as connection:
                connection.call(services.upgrade, host.release, "server", previous, timeout_seconds)
        else:
            variables = {"RMCTL_SERVER_FLAGS": f"--agents {self.plan.agent_endpoint} --http 0.0.0.0:{API_PORT}"}
            if CERTIFICATE_NAME.fullmatch(name := resolve_host_name(host.target)):
                variables["RM_SERVER_PUBLICNAMES"] = name
            with self._step(host, "starting the server") as connection:
                self._configure_agent(host)  # first, or a resumed run would see a server that is not meant to be a node
                connection.call(services.configure, host.release, "server", variables)
                connection.call(services.start, host.release, "server")
        self._report(host, "server ready")

    def _rehearse(self, host: HostPlan) -> float:
        """Return how long the new server takes to start, in seconds."""
        with self._step(host, "the rehearsal", NOT_RESTARTED) as connection:
            result = connection.call(rehearsal.rehearse, host.release, self.plan.server_data)
            fleet = connection.call(server_api.read_fleet, self.plan.server_data)
        specs = "these specs need a change:" if result.spec_problems else "no spec needs a change"
        self._report(host, f"rehearsed: migrates and starts in {result.start_seconds:.1f}s; {specs}")
        for spec_problem in result.spec_problems:
            self._report(host, f"  {spec_problem}")
        if problem := find_outage_problem(fleet, result.start_seconds):
            raise SetupRefused([problem], hint=NOT_RESTARTED)
        return result.start_seconds

    def _configure_agent(self, host: HostPlan) -> None:
        if host.agent and host.facts.agent is None:
            # The unit's default is the host name, which may change, while the credential is for one node.
            flags = f"--node {host.facts.name} --address {host.address}"
            variables = {"RM_AGENTS": str(self.plan.agent_endpoint), "RMCTL_AGENT_FLAGS": flags}
            self.connections[host.target].call(services.configure, host.release, "agent", variables)

    def _prepare_node(self, host: HostPlan) -> None:
        with self._step(host, "preparing the node") as connection:
            self._configure_agent(host)
            if host.installs_docker:
                self._report(host, "installing Docker")
                connection.call(system.run_step, INSTALL_DOCKER)
            if host.grants_docker:
                connection.call(system.run_step, GRANT_DOCKER)
            if host.proxy_packages:
                self._report(host, "installing the proxies")
                connection.call(services.install_proxies, list(host.proxy_packages))
            if host.lowers_port_limit:
                connection.call(services.allow_ports_from, min(self.plan.edge.http_port, self.plan.edge.https_port))
            if host.installs_docker or host.proxy_packages:
                self._check_new_programs(host, connection.call(facts.read_program_versions))

    def _check_new_programs(self, host: HostPlan, versions: dict[str, str]) -> None:
        """The plan could not know which versions apt would install."""
        known = list_warnings(self.plan.request, host)
        prepared = replace(host, facts=replace(host.facts, program_versions=versions))
        for warning in list_warnings(self.plan.request, prepared):
            if warning not in known:
                warn(safe(warning))

    def _update_agent(self, host: HostPlan) -> None:
        if host.agent in (None, "unchanged"):
            return
        with self._step(host, "starting the agent") as connection:
            if host.agent == "install":
                token = self._server.call(server_api.issue_join_token, self.plan.server_data, host.facts.name)
                connection.call(services.join, host.release, token)
            elif host.facts.agent and (previous := host.facts.agent.running):
                connection.call(services.upgrade, host.release, "agent", previous, host.agent_timeout_seconds)
            else:
                connection.call(services.start, host.release, "agent")
        self._report(host, f"agent ready as node/{host.facts.name}")

    def _finish(self, host: HostPlan) -> None:
        if host.joins_edge:
            with self._step(host, "joining the edge"):
                self._server.call(server_api.add_to_edge, self.plan.server_data, host.facts.name, EDGE_LABEL)
            self._report(host, "joined the edge")
        if "upgrade" in (host.server, host.agent):
            with self._step(host, "removing old releases") as connection:
                connection.call(releases.prune, [host.release, *host.facts.versions])

    @contextmanager
    def _step(self, host: HostPlan, activity: str, hint: str = RESUME) -> Iterator[Connection]:
        try:
            yield self.connections[host.target]
        except HostError as error:
            raise HostError(error.target, f"{activity} failed: {error.problem}", hint=hint) from None

    def _report(self, host: HostPlan, text: str) -> None:
        out(safe(f"{host.target.ljust(max(map(len, self.connections)))}  {text}"))
        sys.stdout.flush()
