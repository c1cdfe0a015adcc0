"""The agent's entry point.

The agent runs until SIGTERM, and its jobs keep running after it exits.

A lock on the data directory prevents a second agent from using it.
"""

from __future__ import annotations

import fcntl
import functools
import logging
import os
import signal
import sys
from collections.abc import AsyncGenerator
from dataclasses import replace as replace_settings
from pathlib import Path

import anyio
import anyio.to_thread
import structlog
from anyio.abc import TaskGroup

from rmctl.agent import signals
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.errors import EXIT_ENVIRONMENT, AgentError, InvalidSettings, JoinRejected, root_cause
from rmctl.agent.hardware import inventory
from rmctl.agent.hardware.device_list import DeviceList
from rmctl.agent.hardware.gpu_devices import GPU
from rmctl.agent.hardware.gpus import GpuMonitor
from rmctl.agent.hardware.inventory import DEVICE_LIMITS
from rmctl.agent.jobs import owners, scopes
from rmctl.agent.jobs.admission import NodeResources
from rmctl.agent.jobs.cgroup_source import check_cgroups
from rmctl.agent.jobs.cleanup import shut_down
from rmctl.agent.jobs.permissions import Permissions
from rmctl.agent.jobs.slot import SlotInstance
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.logs import space as log_space
from rmctl.agent.notices import MetadataService, NoticeWatcher, parse_address
from rmctl.agent.published_ports import PublishedPorts
from rmctl.agent.ranks import Ranks
from rmctl.agent.server import identity
from rmctl.agent.server.addresses import ServerAddresses
from rmctl.agent.server.commands import CommandExecutor
from rmctl.agent.server.connection import ServerConnection
from rmctl.agent.server.epoch import EpochFile
from rmctl.agent.server.hello_instances import list_instances
from rmctl.agent.server.identity import TrustStore
from rmctl.agent.server.journal import Journal
from rmctl.agent.server.log_tails import LogShipper
from rmctl.agent.server.outbox import Outbox
from rmctl.agent.server.session import AgentComponents, list_copies, list_job_directories, list_ranks
from rmctl.agent.settings import AgentSettings
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, PRIVATE_FILE, replace
from rmctl.agent.shim.processes import boot_id
from rmctl.agent.tasks import supervised
from rmctl.agent.volumes.helper import find_tools
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.commands import command
from rmctl.resources.names import label_problem
from rmctl.resources.quantities import format_milli
from rmctl.resources.records.agent_report import MAX_DRIVER_NAMES, Instance
from rmctl.resources.records.floating import address_driver, router_id_driver
from rmctl.resources.version import VERSION

DEVICES_POLL_SECONDS = 2.0
"""How often sysfs and the devices file are checked for changes."""
DATA_DIRECTORY_POLL_SECONDS = 2.0
"""How often the agent checks that its data directory still exists."""
LEAVE_TIMEOUT_SECONDS = 1.5
TOOLS_POLL_SECONDS = 10.0
DATA_DIRECTORY_MISSING = "its agent's data directory {data} is missing"
MAX_ORPHANS = 10_000
MAX_JOB_DIRECTORIES = 10_000
"""The maximum number of job directories in one Hello. Heartbeats report the rest."""
NOT_JOINED = "node {node} has not joined yet and there is no join token: set RM_JOIN_TOKEN=$({issue_token})"

log = structlog.get_logger()


def main(settings: AgentSettings) -> int:
    """Run until SIGTERM or SIGINT and return the exit code. An error is printed as one line on stderr."""
    signals.reset_inherited()
    return signals.run_with_init(lambda: _main(settings))


def stop_jobs(data: Path) -> int:
    """Stop the jobs of an agent that is not running, as at machine shutdown, and return the exit code."""
    try:
        if not data.is_dir():
            problem = f"no jobs were stopped, because {data} does not exist; pass the agent's --data"
            print(f"rmctl: warning: {problem}", file=sys.stderr)
            return 0
        _become_owner(data)
        _lock_directory(data)
        remaining = shut_down(data)
    except (AgentError, OSError) as error:
        print(f"rmctl: error: {error}", file=sys.stderr)
        return EXIT_ENVIRONMENT
    if remaining:
        print(
            f"rmctl: error: instances still running after their grace period: {', '.join(remaining)}", file=sys.stderr
        )
    return EXIT_ENVIRONMENT if remaining else 0


def _become_owner(data: Path) -> None:
    """Drop root privileges. Jobs can write to the data directory, so root must not trust its links or PIDs."""
    owner = data.stat()
    if os.geteuid() == 0 and owner.st_uid != 0:
        os.setgroups([])
        os.setgid(owner.st_gid)
        os.setuid(owner.st_uid)


def _main(settings: AgentSettings) -> int:
    _log_to_stderr()
    try:
        anyio.run(functools.partial(run, settings), backend="asyncio")
    except (BaseExceptionGroup, AgentError, OSError) as error:
        cause = root_cause(error)
        if not isinstance(cause, AgentError | OSError):
            raise
        print(f"rmctl: error: {cause}", file=sys.stderr)
        return cause.exit_code if isinstance(cause, AgentError) else EXIT_ENVIRONMENT
    return 0


async def run(settings: AgentSettings) -> None:
    """Run the agent. Raises AgentError or OSError, possibly wrapped in an exception group."""
    agent = Agent(settings)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_until_signalled, agent, tasks.cancel_scope)
        await agent.serve()


async def _until_signalled(agent: Agent, scope: anyio.CancelScope) -> None:
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as received:
        async for number in received:
            log.info("stopping; jobs keep running", signal=number.name)
            with anyio.move_on_after(LEAVE_TIMEOUT_SECONDS):
                await agent.announce_exit()
            scope.cancel()
            return


async def _is_machine_stopping() -> bool:
    try:
        result = await anyio.run_process(["systemctl", "is-system-running"], check=False)
    except OSError:
        return False
    return result.stdout.strip() == b"stopping"


class Agent:
    """Constructs and wires up the agent's components. Raises InvalidSettings."""

    def __init__(self, settings: AgentSettings) -> None:
        problem = label_problem(settings.node)
        if problem is not None:
            raise InvalidSettings(f"--node: {problem}")
        containers_only = settings.containers_only or bool(settings.run_as_owner)
        settings = replace_settings(settings, data=settings.data.absolute(), containers_only=containers_only)
        self._settings = settings
        if settings.run_as_owner:
            owners.prepare_node(settings.run_as_owner, settings.data)
        self._metadata = parse_address(settings.metadata) if settings.metadata else None
        relative = next((share for share in settings.shares if not share.startswith("/")), None)
        if relative is not None:
            raise InvalidSettings(f'--share: "{relative}" is not an absolute path')
        self._images = ImageManager(settings.engine, settings.data / "images.json", self._engine_changed)
        self._inventory = inventory.read_inventory(settings)
        self._devices = DeviceList(settings)
        self._permanent_drivers = len(self._inventory.drivers)
        self._token = identity.parse_token(settings.token) if settings.token else None
        settings.data.mkdir(mode=PRIVATE_DIRECTORY, parents=True, exist_ok=True)
        self._lock = _lock_directory(settings.data)
        self._credential_file = settings.data / "credential"
        if self._token is None and not self._credential_file.exists():
            problem = NOT_JOINED.format(node=settings.node, issue_token=command("node token", settings.node))
            raise InvalidSettings(problem, JoinRejected.exit_code)
        self._credential = identity.load_credential(self._credential_file)
        self._journal = Journal(settings.data / "journal")
        self._outbox = Outbox(self._journal)
        resources = NodeResources(self._inventory.capacity_milli, self._inventory.cores, self._inventory.memory_mib)
        self._supervisor = Supervisor(
            settings.data,
            settings.node,
            settings.address,
            resources,
            self._report,
            self._images,
            Permissions(
                tuple(settings.allowed), tuple(map(Path, settings.shares)), containers_only, settings.run_as_owner
            ),
            self._list_gpus,
            self._outbox.add_slot_message,
            settings.network_range,
            device_access=self._devices.access,
            isolate_cores=settings.isolate_cores,
        )
        self._supervisor.copies.on_change = self._outbox.notify
        self._supervisor.backends.on_change = self._outbox.notify
        self._supervisor.usage.on_urgent = self._outbox.notify
        self._tools = sorted(find_tools())
        self._tails = LogShipper(self._supervisor, self._outbox)
        self._ranks = Ranks(settings.data / "ranks.json", self._needs_address)
        self._ranks.on_change = self._outbox.notify
        self._commands = CommandExecutor(
            self._journal, self._supervisor, self._tails, self._images, self._outbox, self._ranks
        )
        self._epoch = EpochFile(settings.data / "epoch")
        parts = AgentComponents(
            self._journal, self._outbox, self._supervisor, self._tails, self._commands, self._images, self._epoch
        )
        trust = TrustStore(settings.data / "ca.pem", self._token.ca_sha256 if self._token is not None else "")
        addresses = ServerAddresses(settings.server, settings.data / "servers.json")
        self._connection = ServerConnection(addresses, parts, trust, self._hello, self._receive_welcome)
        self._report_devices()
        self._gpu_monitor = GpuMonitor(self._update_gpus, self._supervisor.usage.use_gpu_meter)
        self._announced = False
        self._postponed_exits: list[Instance] = []
        self._tasks: TaskGroup | None = None

    async def serve(self) -> None:
        """Adopt a previous agent's jobs, then maintain the server connection until cancelled."""
        for line in self._journal.corrupt_lines:
            log.error("skipped a corrupt journal line and saved it to journal.damaged", bytes=len(line))
        async with anyio.create_task_group() as watching:
            self._tasks = watching
            self._supervisor.open(watching)
            fork_server = self._supervisor.shims.ensure_server()
            if self._settings.run_as_owner:
                self._inventory.cgroup_problem = scopes.find_limits_problem() or ""
            else:
                self._inventory.cgroup_problem = (
                    check_cgroups(fork_server.process.pid, fork_server.launcher_error) or ""
                )
            await self._supervisor.adopt()
            await self._commands.complete_slot_starts()
            watching.start_soon(supervised, self._watch_devices)
            if self._devices.discovers:
                await watching.start(self._gpu_monitor.watch)
            if self._supervisor.isolation is not None:
                watching.start_soon(supervised, self._supervisor.isolation.watch)
            if self._metadata is not None:
                watch = NoticeWatcher(MetadataService(self._metadata), self._outbox.add_notice)
                watching.start_soon(supervised, watch.run)
            await watching.start(self._images.watch)
            await self._commands.firewall.refresh_drivers()
            watching.start_soon(supervised, self._commands.firewall.watch, self._connection.reconnect)
            await watching.start(self._supervisor.blobs.watch, self._read_blob)
            await watching.start(self._commands.streams.run, self._connection.dial_for_stream, lambda: self._credential)
            await watching.start(self._commands.copies.run, self._commands.streams.connect)
            watching.start_soon(supervised, self._watch_tools)
            watching.start_soon(supervised, self._ranks.watch, self._connection.reconnect)
            watching.start_soon(supervised, self._supervisor.backends.watch)
            watching.start_soon(supervised, self._supervisor.edge.watch, lambda: self._ranks.reports)
            watching.start_soon(supervised, self._watch_directory)
            watching.start_soon(supervised, self._supervisor.job_data.watch)
            watching.start_soon(supervised, self._supervisor.networks.watch)
            helpers, instances = self._commands.copies.helpers, self._supervisor.instances
            ports = PublishedPorts(self._settings.network_range, self._images, helpers, instances)
            watching.start_soon(supervised, ports.watch)
            space = self._settings.log_space_mib * 1024 * 1024
            watching.start_soon(supervised, log_space.watch, self._supervisor.logs, space, self._supervisor.alive)
            await self._connection.run()

    async def announce_exit(self) -> None:
        """Prevent a failover, since the jobs keep running. If the machine is shutting down, they do not."""
        session = self._connection.session
        if session is not None and session.has_promise and not await _is_machine_stopping():
            await session.withdraw_promise()

    def _needs_address(self, instance_id: str) -> bool:
        """A ready instance does, and keeps it while it is stopping, so that it can close its connections."""
        if instance_id in self._supervisor.edge.closing:
            return True
        instance = self._supervisor.find(instance_id)
        return instance is not None and instance.facts.state in ("ready", "stopping") and instance.facts.ready

    async def _watch_tools(self) -> None:
        """Report when restic or rsync is installed or removed."""
        while True:
            await anyio.sleep(TOOLS_POLL_SECONDS)
            if self._tools != (tools := sorted(find_tools())):
                self._tools = tools
                self._connection.reconnect()

    async def _watch_directory(self) -> None:
        """Report when the data directory is removed or replaced, and when it is restored."""
        while True:
            await anyio.sleep(DATA_DIRECTORY_POLL_SECONDS)
            problem = "" if self._owns_directory() else DATA_DIRECTORY_MISSING.format(data=self._settings.data)
            if problem != self._inventory.problem:
                log.error(
                    "the data directory is missing" if problem else "the data directory is available again",
                    data=str(self._settings.data),
                )
                self._inventory.problem = problem
                self._connection.reconnect()

    def _owns_directory(self) -> bool:
        """Return True if the lock file in the data directory is still the one that this agent holds."""
        try:
            return os.path.samestat((self._settings.data / "lock").stat(), os.fstat(self._lock))
        except OSError:
            return False

    def _list_gpus(self) -> dict[str, int | None]:
        gpus = (device.id for device in self._inventory.devices if getattr(device, "class") == GPU)
        return {**dict.fromkeys(gpus), **self._gpu_monitor.cuda_indices}

    def _update_gpus(self, gpus: list[wire.Device]) -> None:
        self._devices.gpus, self._devices.gpu_paths = gpus, self._gpu_monitor.paths
        self._report_devices()

    async def _watch_devices(self) -> None:
        while True:
            await anyio.sleep(DEVICES_POLL_SECONDS)
            await anyio.to_thread.run_sync(self._devices.refresh, abandon_on_cancel=True)
            self._report_devices()

    def _report_devices(self) -> None:
        """Report the devices if they have changed."""
        devices = self._devices.to_wire()
        if devices == list(self._inventory.devices):
            return
        del self._inventory.devices[:]
        self._inventory.devices.extend(devices)
        if devices and DEVICE_LIMITS not in self._inventory.capabilities:
            self._inventory.capabilities.append(DEVICE_LIMITS)
        self._connection.reconnect()

    async def _report(self, facts: Instance) -> None:
        instance = self._supervisor.find(facts.id)
        progress = None
        if isinstance(instance, SlotInstance) and not facts.alive:
            progress = await instance.report_exit()
        elif instance is not None and not facts.alive:
            await self._tails.ship(instance)
        await self._outbox.report(facts, progress)

    def _read_blob(self, project: str, digest: str) -> AsyncGenerator[wire.BlobChunk, None]:
        return self._connection.read_blob(wire.BlobRequest(credential=self._credential, project=project, digest=digest))

    def _engine_changed(self) -> None:
        """Report the new inventory, and remove containers left over from before the engine changed."""
        self._connection.reconnect()
        self._supervisor.sweep_containers()

    def _hello(self) -> wire.Hello:
        self._inventory.images[:] = self._images.references
        del self._inventory.drivers[self._permanent_drivers :]
        if self._images.version:
            self._inventory.drivers.add(id="container", version=self._images.version, kinds=["image"])
            names = (*self._tools, *self._commands.firewall.drivers)
            self._inventory.drivers.extend(wire.Driver(id=name, version=VERSION) for name in names)
        self._inventory.drivers.extend(
            wire.Driver(id=address_driver(rank.ip), version="1") for rank in self._ranks.reports
        )
        for ip, router_id in self._ranks.router_ids.items():
            count = sum(1 + len(driver.kinds) for driver in self._inventory.drivers)
            if router_id is not None and count < MAX_DRIVER_NAMES:
                self._inventory.drivers.add(id=router_id_driver(ip), version=str(router_id))
        instances, self._postponed_exits = list_instances(self._supervisor, self._outbox.add_slot_message)
        return wire.Hello(
            node=self._settings.node,
            credential=self._credential,
            join_token=self._token.secret if self._token is not None else "",
            pool=self._settings.pool,
            boot_id=boot_id(),
            agent_version=VERSION,
            inventory=self._inventory,
            instances=instances,
            report_seq=self._journal.last_report,
            kept=list_job_directories(self._supervisor)[:MAX_JOB_DIRECTORIES],
            epoch=self._epoch.get(),
            copies=list_copies(self._supervisor),
            ranks=list_ranks(self._commands),
            orphans=sorted(self._supervisor.orphans)[:MAX_ORPHANS],
        )

    def _report_postponed_exits(self) -> None:
        assert self._tasks is not None, "call serve() first"
        for facts in self._postponed_exits:
            self._tasks.start_soon(supervised, self._report, facts)

    def _receive_welcome(self, welcome: wire.Welcome) -> None:
        self._report_postponed_exits()
        if welcome.credential:
            self._credential = welcome.credential
            replace(self._credential_file, self._credential.encode() + b"\n")
        if self._announced:
            log.info("reconnected")
            return
        self._announced = True
        fields = [
            self._settings.node,
            f"{format_milli(self._inventory.capacity_milli)} vCPU",
            self._settings.zone,
            self._settings.address,
            *self._settings.capabilities,
        ]
        print("rmctl agent ready   " + "  ".join(field for field in fields if field), flush=True)


def _lock_directory(data: Path) -> int:
    """Lock the data directory for the life of the process. Raises InvalidSettings if another agent holds the lock."""
    handle = os.open(data / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.read(handle, 32).decode(errors="replace").strip()
        os.close(handle)
        raise InvalidSettings(
            f"another agent (pid {holder}) is using {data}: stop it, or use another data directory", EXIT_ENVIRONMENT
        ) from None
    os.ftruncate(handle, 0)
    os.pwrite(handle, f"{os.getpid()}\n".encode(), 0)
    return handle


def _log_to_stderr() -> None:
    """Log JSON to stderr, unless the caller has already configured logging."""
    if structlog.is_configured():
        return
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso"),
            structlog.processors.JSONRenderer(),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
