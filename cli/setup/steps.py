"""Carries out a plan.

There is no progress file: after an interruption, the next plan has what is left.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import out, out_lines, safe, warn
from rmctl.cli.setup.checks import (
    GIT_SYNC,
    NOT_RESTORED,
    SetupRefused,
    describe_busy_node,
    find_outage_problem,
    list_kinds_in_use,
    list_removed_kinds,
)
from rmctl.cli.setup.connection import Connection, HostError
from rmctl.cli.setup.fitness import list_warnings
from rmctl.cli.setup.host import (
    backups,
    configuration,
    facts,
    rehearsal,
    releases,
    server_api,
    services,
    system,
)
from rmctl.cli.setup.lost_roles import describe_losses
from rmctl.cli.setup.plan import EDGE_LABEL, RESTART_TIMEOUT_SECONDS, HostPlan, SetupPlan
from rmctl.cli.setup.restoring import unpack_backup
from rmctl.cli.setup.shipped_sync import check_shipped_sync
from rmctl.cli.setup.summary import describe_configuration
from rmctl.cli.setup.survey import survey, wait_for_agents
from rmctl.cli.setup.wheels import is_compatible
from rmctl.resources.defaults import DEFAULT_POOL_SPEC
from rmctl.resources.distributions import GRANT_ENGINE, INSTALL_ENGINE, INSTALL_RESTIC, START_ENGINE
from rmctl.resources.installation import PROGRAM
from rmctl.store.capacity import offline_facts

MAX_CONCURRENT_HOSTS = 8
RESUME = "fix that, and run the same command again to continue"
NOT_CONFIGURED = "nothing was restarted, and the settings and definitions are unchanged"
NOT_RESTARTED = "nothing was restarted, and the database is unchanged"


def carry_out(plan: SetupPlan, connections: Mapping[str, Connection], wheels: Path | None) -> SetupPlan:
    """Return the final plan. Reading a backup and starting a stopped server each reveal facts for a new one."""
    installer = Installer(plan, connections, wheels)
    installer.stage()
    if plan.request.restore and plan.head.server == "install":
        request = unpack_backup(plan, plan.request.restore, connections[plan.head.target])
        shown = list(describe_configuration(plan))
        plan = survey(request, connections, NOT_RESTORED)
        if (completed := list(describe_configuration(plan))) != shown:
            out_lines(map(safe, completed))
        out_lines(map(safe, describe_losses(plan)))
        installer = replace(installer, plan=plan)
        installer.stage()
    installer.update_server()
    if plan.is_fleet_unknown:
        plan = survey(plan.request, connections, f"the server is running; {RESUME}")
        installer = replace(installer, plan=plan)
    installer.update_nodes()
    return plan


@dataclass(frozen=True)
class Installer:
    plan: SetupPlan
    connections: Mapping[str, Connection]
    wheel_directory: Path | None

    def stage(self) -> None:
        pool = ThreadPoolExecutor(MAX_CONCURRENT_HOSTS)
        try:
            list(pool.map(self._stage, (host for host in self.plan.hosts if host.stages)))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # closing the connections ends the running calls
        if self.plan.head.installs_restic:
            with self._step(self.plan.head, "installing restic") as connection:
                connection.call(system.run_step, INSTALL_RESTIC)
                self._check_new_programs(self.plan.head, connection.call(facts.read_program_versions))

    def update_server(self) -> None:
        host = self.plan.head
        self._check_configuration(host)
        if host.server in ("install", "start"):
            self._start_server(host)
            return
        if host.server != "unchanged":
            self._restart_server(host)
        self._switch_definitions(host)

    def update_nodes(self) -> None:
        # An agent that restarted before it had reconnected would prolong the server's outage.
        if problems := wait_for_agents(self.plan, self._server):
            raise CliError(problems[0], hint=RESUME)
        if (pool := self.plan.request.pool) and self.plan.added_nodes:
            with self._step(self.plan.head, "creating the pool") as connection:
                connection.call(server_api.ensure_resource, self.plan.server_data, "pool", pool, DEFAULT_POOL_SPEC)
        for host in sorted(self.plan.hosts, key=lambda host: not host.is_redirected):  # those have no server yet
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
            if host.release_packages:
                connection.call(system.install_packages, list(host.release_packages))
            encoded = {name: base64.b64encode(content).decode() for name, content in files.items()}
            connection.call(releases.stage, host.release, wheel.file_name, encoded, list(host.extras))

    def _check_configuration(self, host: HostPlan) -> None:
        settings = self.plan.settings
        is_chosen_by_user = self.plan.request.settings or self.plan.request.members
        if not (settings.files and is_chosen_by_user) and self.plan.new_definitions is None:
            return
        with self._step(host, "checking the settings and definitions", NOT_CONFIGURED) as connection:
            if problems := connection.call(
                configuration.check, host.release, settings.files, self.plan.new_definitions
            ):
                raise SetupRefused(problems, hint=NOT_CONFIGURED)
            if settings.files and settings.backup_directory:
                connection.call(configuration.prepare_repository, settings.backup_directory)
            if not settings.changes_backup_access:
                return
            if problem := connection.call(configuration.try_backup_repository, host.release, settings.files):
                remedy = "fix that, and test it with `rmctl backup`"
                warn(safe(f"{host.target}: backups will fail: {problem}; {remedy}"))

    def _start_server(self, host: HostPlan) -> None:
        source = self.plan.request.restore if host.server == "install" else None
        marker = {facts.RESTORED_FROM: source.name} if source else {}
        with self._step(host, "starting the server") as connection:
            self._configure_agent(host)  # first, or a resumed run would see a server that is not meant to be a node
            connection.call(services.configure, host.release, "server", marker | self.plan.settings.files)
            self._switch_definitions(host)
            if source:
                connection.call(backups.move_into_place)
            connection.call(services.start, host.release, "server")
        self._report(host, "server ready")

    def _restart_server(self, host: HostPlan) -> None:
        assert host.facts.server is not None
        previous = str(host.facts.server.running)
        timeout_seconds = max(RESTART_TIMEOUT_SECONDS, 2 * self._rehearse(host))
        with self._step(host, f"{'upgrading' if host.server == 'upgrade' else 'restarting'} the server") as connection:
            connection.call(
                services.upgrade, host.release, "server", previous, timeout_seconds, self.plan.settings.files
            )
        self._report(host, "server ready")

    def _switch_definitions(self, host: HostPlan) -> None:
        if self.plan.new_definitions is None:
            return
        with self._step(host, "switching the definitions") as connection:
            if self.plan.fleet:  # a resource may have been created since the plan
                stored = connection.call(offline_facts.read_database, self.plan.server_data)
                problems = list(list_kinds_in_use(self.plan, stored.kinds))
                if not problems and GIT_SYNC in list_removed_kinds(self.plan, stored.kinds):
                    problems = check_shipped_sync(self.plan, connection)
                if problems:
                    raise SetupRefused(problems, hint="the definitions are unchanged")
            connection.call(configuration.switch_definitions, self.plan.new_definitions)
        self._report(host, "definitions in use")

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
            self.connections[host.target].call(services.configure, host.release, "agent", host.agent_files)

    def _prepare_node(self, host: HostPlan) -> None:
        with self._step(host, "preparing the node") as connection:
            self._configure_agent(host)
            if host.installs_docker:
                self._report(host, f"installing {', '.join(host.engine_programs)}")
                connection.call(system.run_step, INSTALL_ENGINE)
            if host.starts_engine:
                connection.call(system.run_step, START_ENGINE)
            if host.grants_docker:
                connection.call(system.run_step, GRANT_ENGINE)
            if host.proxy_packages:
                self._report(host, "installing the proxies")
                connection.call(services.install_proxies, list(host.proxy_packages))
            if host.lowers_port_limit:
                connection.call(services.allow_ports_from, min(self.plan.edge.http_port, self.plan.edge.https_port))
            if host.installs_docker or host.proxy_packages:
                self._check_new_programs(host, connection.call(facts.read_program_versions))

    def _check_new_programs(self, host: HostPlan, versions: dict[str, str]) -> None:
        """The plan could not know which versions would be installed."""
        known = list_warnings(self.plan.request, host)
        prepared = replace(host, facts=replace(host.facts, program_versions=versions))
        for warning in list_warnings(self.plan.request, prepared):
            if warning not in known:
                warn(safe(warning))

    def _update_agent(self, host: HostPlan) -> None:
        if host.agent in (None, "unchanged"):
            return
        previous = host.facts.agent.running if host.facts.agent and host.agent != "install" else None
        with self._step(host, "starting the agent") as connection:
            if host.gains_owners and previous:
                self._stop_idle_agent(host, connection)
            if previous:
                timeout_seconds = host.agent_timeout_seconds
                connection.call(services.upgrade, host.release, "agent", previous, timeout_seconds, host.agent_files)
            elif host.agent == "install":
                token = self._server.call(server_api.issue_join_token, self.plan.server_data, host.facts.name)
                connection.call(configuration.replace_files, host.agent_files)
                connection.call(services.join, host.release, token)
            else:
                connection.call(configuration.replace_files, host.agent_files)
                connection.call(services.start, host.release, "agent")
        self._report(host, f"agent ready as node/{host.facts.name}")

    def _stop_idle_agent(self, host: HostPlan, connection: Connection) -> None:
        """An agent cannot adopt another user's jobs, and one may have arrived since the plan."""
        connection.call(system.run, "systemctl", "stop", "rmctl-agent")
        if self._server.call(server_api.read_fleet, self.plan.server_data).nodes[host.facts.name].job_count:
            connection.call(system.run, "systemctl", "start", "rmctl-agent")
            raise HostError(host.target, describe_busy_node(host))

    def _finish(self, host: HostPlan) -> None:
        if host.gains_owners or self.plan.request.members:
            try:
                self.connections[host.target].call(system.run, PROGRAM, "slurm-links", str(Path(PROGRAM).parent))
            except HostError as error:
                warn(safe(f"{host.target}: the Slurm commands were not added: {error.problem}"))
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
