"""Starts, adopts, stops and lists the instances of this node."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import structlog
from anyio import CancelScope, Lock, sleep, to_thread
from anyio.abc import TaskGroup

from rmctl.agent.containers.engine import Engine, EngineError
from rmctl.agent.containers.images import LASTS, ImageAsk, Images
from rmctl.agent.errors import FOLDER_GONE, NOT_PREPARED, PORT_TAKEN, Refusal
from rmctl.agent.hardware.cpus import list_allowed_cpus
from rmctl.agent.jobs import admission, containers, environment, folders, launch_context, logs, masking, pinning
from rmctl.agent.jobs.admission import NodeResources, admit
from rmctl.agent.jobs.adoption import first_facts, read_instance
from rmctl.agent.jobs.folders import Folder
from rmctl.agent.jobs.handover import SOCKET, remove_sockets, socket_path, without_old_texts
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.instance_files import InstanceFiles
from rmctl.agent.jobs.instance_table import InstanceTable
from rmctl.agent.jobs.job_data import JobData
from rmctl.agent.jobs.launch import Launched, NotLaunched, launch
from rmctl.agent.jobs.launch_context import LaunchContext
from rmctl.agent.jobs.masking import Mask
from rmctl.agent.jobs.orphans import find_instances, stop_orphans
from rmctl.agent.jobs.pinning import NO_CPUSET, Pinning
from rmctl.agent.jobs.prepared import Prepared
from rmctl.agent.jobs.probes import ProbeTarget
from rmctl.agent.order import Applied, Deferred, JobFile, Order, Outcome, Rejected, folder_name, job_of
from rmctl.agent.shim import cgroups
from rmctl.agent.shim.processes import STOPPED, SUPERSEDED, boottime
from rmctl.agent.tasks import TaskFailed, supervised
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import NO_IMAGE, NO_RUNTIME
from rmctl.resources.records.exits import ExitCause
from rmctl.resources.records.images import JOB_FOLDER, SOCKET_FOLDER

RETRY_SECONDS = 5.0
SUPERSEDED_GRACE_SECONDS = 4.0
PREDECESSOR_RETRY_SECONDS = 1.0
READOPT_DELAY_SECONDS = 0.2
MAX_READOPTIONS, READOPTION_WINDOW_SECONDS = 3, 60.0
"""The agent exits if watching one instance fails more often than this within the window."""

log = structlog.get_logger()

Report = Callable[[Instance], Awaitable[None]]


class Supervisor:
    """All instances of this node. The server's commands and the start of the agent call it.

    `data` is the agent's folder. `report` sends a change to the server and must not raise. `list_gpus` returns the ids
    of the GPUs that the node currently reports.
    """

    def __init__(
        self,
        data: Path,
        node: str,
        address: str,
        resources: NodeResources,
        report: Report,
        images: Images,
        shares: Sequence[Path] = (),
        list_gpus: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._data = data
        self._instances = data / "instances"
        self._jobs = data / "jobs"
        self.logs = data / "logs"
        self.fence = data / "fence"
        self._key = masking.load_key(data)
        self._node = node
        self._address = address
        self._resources = resources
        self._list_gpus = list_gpus
        self._groups = cgroups.delegated()
        """The parent of the control groups that limit memory and CPUs; empty if the machine does not delegate one."""
        self._report = report
        self._images = images
        self._files = InstanceFiles(data, self._jobs, address, images)
        self.job_data = JobData(data, images)
        self._shares = shares
        """The folders of this node that containers may use."""
        self._table = InstanceTable()
        self._prepared: dict[str, Prepared] = {}
        self._folders: WeakValueDictionary[str, Lock] = WeakValueDictionary()
        self.orphans: frozenset[str] = frozenset()
        """Instances that run on this machine without a folder here: another agent owns them, or the folder was lost."""
        self._tasks: TaskGroup | None = None

    def open(self, tasks: TaskGroup) -> None:
        """Set the task group that watches instances."""
        self._tasks = tasks

    def instances(self) -> tuple[JobInstance, ...]:
        """All running instances, and the ended ones that are still known."""
        return self._table.list_all()

    def alive(self) -> frozenset[str]:
        """The ids of the running instances."""
        return frozenset(instance.facts.id for instance in self.instances() if instance.facts.alive)

    def find(self, instance_id: str) -> JobInstance | None:
        return self._table.find(instance_id)

    def instances_of(self, order: Order) -> tuple[JobInstance, ...]:
        """The instances of the order's job."""
        return tuple(
            other for other in self._table.in_directory(order.folder_name) if other.order.job_uid == order.job_uid
        )

    def list_reportable(self) -> tuple[Instance, ...]:
        """The instances for a Hello: those that run, and those whose end the server has not acknowledged."""
        found = [
            instance
            for instance in self.instances()
            if instance.facts.alive or instance.recalled or not instance.folder.end_acknowledged
        ]
        for instance in found:
            instance.listed = True
        return without_old_texts([instance.facts for instance in found])

    async def adopt(self) -> None:
        """Adopt the instances of an earlier agent, and report those that have ended since."""
        self._instances.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = sorted(self._instances.iterdir())
        await to_thread.run_sync(remove_sockets, self._data, [path.name for path in found])
        for path in found:
            await self._adopt(Folder(path))
        for order, given in await self._files.prepared.load_all():
            if self._table.find(order.instance) is None:
                await self._hold(self._add_instance(order, given), given)
        self.orphans = frozenset(await to_thread.run_sync(find_instances)) - {
            instance.facts.id for instance in self.instances()
        }
        await self._files.sweep_secrets(self.alive() | self.orphans)
        await to_thread.run_sync(cgroups.sweep, self._groups)

    async def _adopt(self, folder: Folder) -> None:
        found = await to_thread.run_sync(read_instance, folder, self._node)
        if found is None:
            log.info("removed an instance that was never started", instance=folder.path.name)
            await to_thread.run_sync(folder.remove)
            return
        if found.facts.alive:
            directory = self._jobs / found.order.folder_name
            public = self._environment(found.order, {}, node_gpus=())  # for jobs of older agents, which hid no GPUs
            context = await to_thread.run_sync(launch_context.recover, folder, directory, public, self._key)
        else:
            context = LaunchContext({}, masking.restore(folder.path, self._key))
        instance = self._make_instance(found.order, folder, found.facts, context)
        instance.pin(pinning.load(folder, found.order.cores))
        self._table.add(instance)
        if found.facts.alive:
            log.info(
                "adopted a running instance", instance=found.order.instance, job=found.order.job, pid=found.facts.pid
            )
            instance.attach(found.facts.pid or 0, None)
            self._watch(instance)
        else:
            instance.ended.set()
            if not folder.end_acknowledged:
                await self._report(found.facts)

    async def start(
        self,
        order: Order,
        secrets: Mapping[str, str],
        image: ImageAsk | None = None,
        *,
        files: Sequence[JobFile] = (),
        prepare: bool = False,
    ) -> Outcome:
        """Start an instance. Repeating the call returns the running one. `image` is set if it runs as a container.

        With `prepare` it only reserves its resources and ports, until `start_prepared`.
        """
        known = self._table.find(order.instance)
        if known is not None:
            return Applied(known.facts.pid or 0)
        if order.instance in self.orphans:
            return Deferred("this instance still runs, without its folder, and must stop first", RETRY_SECONDS)
        if not self._instances.is_dir():
            return Rejected(FOLDER_GONE, "the agent's folder is gone")
        if image is not None:
            await self._images.refresh()
        if (delay := await self._remove_predecessors(order)) is not None:
            return delay
        try:
            order = admission.resolve_shares(environment.resolve_references(order, self._address), self._shares)
            resolved = environment.resolve_files(files, order, self._address)
            given = Prepared(self._admit(order, secrets), secrets, resolved)
        except Refusal as refusal:
            return Rejected(refusal.code, refusal.detail)
        pulled = Applied() if image is None else self._images.pull(image)
        if isinstance(pulled, Deferred):
            return Rejected(NO_IMAGE, pulled.detail) if pulled.code == LASTS else pulled
        instance = self._add_instance(order, given)
        if prepare:
            await self._files.prepared.save(order, given)
            await self._hold(instance, given)
            return Applied()
        return await self._begin(instance, given)

    def _add_instance(self, order: Order, given: Prepared) -> JobInstance:
        folder, context = (
            Folder(self._instances / order.instance),
            LaunchContext(given.env, Mask(given.masked.values())),
        )
        instance = self._make_instance(order, folder, first_facts(order, self._node), context)
        self._table.add(instance)
        return instance

    async def _hold(self, instance: JobInstance, given: Prepared) -> None:
        self._prepared[instance.order.instance] = given
        await instance.change(state="prepared")

    async def start_prepared(self, instance_id: str) -> Outcome:
        """Start a prepared instance. Repeating the call returns the running one."""
        prepared, instance = self._prepared.pop(instance_id, None), self._table.find(instance_id)
        if instance is not None and prepared is None:
            return Applied(instance.facts.pid or 0)
        if instance is None or prepared is None:
            return Rejected(NOT_PREPARED, "this instance is not prepared on this node")
        return await self._begin(instance, prepared)

    async def _begin(self, instance: JobInstance, given: Prepared) -> Outcome:
        order = instance.order
        with CancelScope(shield=True):  # an agent that stops completes the starts that have begun
            async with self._folder(order.folder_name):
                outcome = await _answer(self._launch(instance, given))
            if isinstance(outcome, Applied):
                await instance.change(state="running")
                self._watch(instance)
                await self._forget_older(order)
            else:
                await self._discard(instance, "exited", outcome.detail)
        return outcome

    async def _discard(self, instance: JobInstance, cause: ExitCause, reason: str) -> None:
        """Drop an instance whose job never ran."""
        instance.handover.close()
        instance.ended.set()
        await self._remove(instance)
        await self._files.remove_secrets(instance.order.instance)
        if instance.listed or instance.facts.state == "prepared":
            await instance.change(state="exited", cause=cause, reason=reason)

    async def _remove(self, instance: JobInstance) -> None:
        self._table.remove(instance)
        await to_thread.run_sync(instance.folder.remove)

    async def readopt(self, instance_id: str, problem: str) -> None:
        """After a command has failed halfway: watch its instance if the job was launched, or else drop it."""
        instance = self._table.find(instance_id)
        if instance is None or instance.watched or instance.ended.is_set() or instance_id in self._prepared:
            return
        found = await to_thread.run_sync(read_instance, instance.folder, self._node)
        if found is None:
            await self._discard(instance, "internalError", problem)
            return
        instance.attach(found.facts.pid or 0, None)
        await instance.change(state="running")
        self._watch(instance)

    async def stop(self, instance_id: str, reason: str, grace: float | None) -> Outcome:
        """Request a stop. Applied means that it is on disk; the exit is reported later."""
        instance = self._table.find(instance_id)
        if instance is not None and self._prepared.pop(instance_id, None) is not None:
            await self._discard(instance, "stopped", reason)
        elif instance is not None and instance.facts.alive:
            try:
                await instance.stop("stopped", reason, instance.order.stop_grace_seconds if grace is None else grace)
            except OSError as error:
                if self._instances.is_dir():
                    return Deferred(f"{error.strerror or error}", RETRY_SECONDS)
                await self._stop_without_folder(instance)
        return Applied()

    async def reload(self, instance_id: str, files: Sequence[JobFile], signal: int) -> Outcome:
        """Write the changed files of a running instance, and send it the signal. An ended one needs neither."""
        instance = self._table.find(instance_id)
        if instance is None or not instance.facts.alive:
            return Applied()
        return await _answer(self._files.reload(instance, files, signal))

    async def _stop_without_folder(self, instance: JobInstance) -> None:
        """Stop the processes of an instance whose shim cannot be asked, since the agent's folder is gone."""
        assert self._tasks is not None, "call open() first"
        if instance.facts.state != "stopping":
            await instance.change(state="stopping")
            self._tasks.start_soon(supervised, stop_orphans, (instance.order.instance,))

    async def supersede(self, instance_id: str) -> None:
        instance = self._table.find(instance_id)
        if instance is not None:
            await self.stop(instance_id, SUPERSEDED, min(SUPERSEDED_GRACE_SECONDS, instance.order.stop_grace_seconds))

    async def stop_orphans(self, instances: frozenset[str]) -> None:
        """Stop instances whose folder was lost. Returns once no process of them is left."""
        log.warning("stopping instances that run without their folder", instances=sorted(instances))
        await stop_orphans(instances)
        self.orphans -= instances

    def list_job_directories(self) -> list[tuple[str, str, str]]:
        """Project, job and uid (empty if unknown) of every job that has data on this node."""
        names = set(self._table.list_directories())
        with suppress(OSError):
            names.update(self.job_data.list_names())
        return [(*job_of(name), uid) for name in sorted(names) for uid in sorted(self._table.owners(name)) or [""]]

    async def forget(self, project: str, job: str, uid: str) -> Applied | Deferred:
        """Remove the data of a deleted job, once its instances have ended. It stays if a newer job already uses it.

        The instances are removed last: until then they mark the data as the deleted job's.
        """
        name = folder_name(project or "default", job)
        deleted = [one for one in self._table.in_directory(name) if one.order.job_uid == uid or not one.owner]
        for instance in deleted:
            if instance.order.instance in self._prepared:
                await self.stop(instance.order.instance, STOPPED, 0)
            await instance.ended.wait()
        async with self._folder(name):
            if set(self._table.in_directory(name)) <= set(deleted):
                problem = await self.job_data.remove(name, has_volumes=any(one.order.image for one in deleted))
                if problem:
                    return Deferred(f"cannot remove the data of the deleted job {job}: {problem}", RETRY_SECONDS)
                await to_thread.run_sync(logs.mark_deleted, self.logs / name)
                self._files.forget(name)
            for instance in deleted:
                await self._remove(instance)
        return Applied()

    async def _remove_predecessors(self, order: Order) -> Deferred | None:
        """Remove what deleted jobs of the same name have left, so that a new job starts without their data."""
        for uid in sorted(self._table.predecessors(order)):
            running = [
                one for one in self._table.in_directory(order.folder_name) if one.owner == uid and one.facts.alive
            ]
            for instance in running:
                if instance.facts.state != "stopping":
                    await self.supersede(instance.order.instance)
            if running:
                return Deferred("a deleted job of the same name is still stopping", PREDECESSOR_RETRY_SECONDS)
            outcome = await self.forget(order.project, order.job, uid)
            if isinstance(outcome, Deferred):
                return outcome
        return None

    async def follow_restore(self, expected: Iterable[str], lost_jobs: Iterable[str]) -> None:
        """Prepare the Hello for a restored server. Raises OSError.

        The `expected` instances are listed even if their exit was acknowledged. The jobs with the uids `lost_jobs` were
        created after the backup and never deleted, so applying them again must find their data.
        """
        for instance in filter(None, map(self._table.find, expected)):
            instance.recalled = True
        lost = set(lost_jobs)
        for instance in self.instances():
            if instance.owner in lost:
                await instance.disown()

    def acknowledge_end(self, instance_id: str) -> None:
        """Record that the server has stored how an instance ended."""
        instance = self._table.find(instance_id)
        if instance is not None:
            instance.folder.set_end_acknowledged()

    def _admit(self, order: Order, secrets: Mapping[str, str]) -> dict[str, str]:
        """The environment of a job that fits on this node. Raises Refusal."""
        env = self._environment(order, secrets, self._list_gpus())
        alive = [instance.order for instance in self.instances() if instance.facts.alive]
        admit(order, self._resources, alive, has_engine=bool(order.image and self._images.find_socket()))
        return env

    async def _launch(self, instance: JobInstance, given: Prepared) -> Outcome:
        order, folder, env = instance.order, instance.folder, given.env
        inside = "." if order.image and order.working_dir.startswith("/") else order.working_dir
        await self.job_data.prepare(order)
        cwd = await to_thread.run_sync(folders.open_folder, self._jobs, order.folder_name, inside)
        try:
            await to_thread.run_sync(folder.create, order.to_document())
            await to_thread.run_sync(masking.remember, folder.path, given.masked, self._key)
            problem = await to_thread.run_sync(admission.find_taken_port, order.ports, self._address)
            if problem is not None:
                return Rejected(PORT_TAKEN, problem)
            if order.cores:
                await self._pin(instance)
                env = env | instance.pinning.env
            has_socket = await instance.handover.open()
            if order.takes_over and not has_socket:
                return Deferred("the socket of this instance cannot be opened: see the agent's log", RETRY_SECONDS)
            if not has_socket:
                env = {name: text for name, text in env.items() if name != "RM_JOB_SOCKET"}
            fence = self.fence if order.on_disconnect == "stop" else None
            text, group = "", ""
            mounts = await self._files.write(order, folder, given.files)
            if order.image:
                text = self._runner_input(instance, given.secrets, mounts, has_socket=has_socket)
            else:
                limits = (order.memory_mib, instance.pinning.cpu_list)
                group = await to_thread.run_sync(cgroups.make, self._groups, order.instance, *limits)
            result = await to_thread.run_sync(
                lambda: launch(
                    folder,
                    command=containers.RUNNER if text else order.command,
                    env={"RM_INSTANCE": order.instance} if text else env,
                    cwd=cwd,
                    grace=order.stop_grace_seconds,
                    fence=fence,
                    output=logs.order_of_output(self.logs, order, given.masked),
                    group=group,
                    cpus=() if text else instance.pinning.cpus,
                    text=text,
                    clear=(*containers.RUNNER, "clear") if text else (),
                )
            )
        finally:
            os.close(cwd)
        match result:
            case Launched(pid, shim):
                instance.attach(pid, shim)
                return Applied(pid)
            case NotLaunched(reason, code):
                return Rejected(code, reason) if code else Deferred(reason, RETRY_SECONDS)

    async def _pin(self, instance: JobInstance) -> None:
        """Assign CPUs to an instance, and record them before it starts. Raises EngineError and OSError."""
        order = instance.order
        if order.image and not await self._images.call(Engine.supports_cpusets):
            assigned = Pinning(unpinned_reason=NO_CPUSET)
        else:
            allowed = await to_thread.run_sync(list_allowed_cpus)
            # Nothing is awaited between here and `pin`, so concurrent starts cannot choose the same CPUs.
            taken = {cpu for other in self.instances() if other.facts.alive for cpu in other.pinning.cpus}
            assigned = pinning.assign(order.cores, self._resources.cores, allowed, taken)
        instance.pin(assigned)
        if assigned.unpinned_reason:
            log.warning("cannot pin a job to cores", job=order.job, reason=assigned.unpinned_reason)
        await to_thread.run_sync(pinning.save, instance.folder, assigned)

    def _runner_input(
        self, instance: JobInstance, secrets: Mapping[str, str], mounts: Mapping[str, str], *, has_socket: bool
    ) -> str:
        """The order for the process that runs the container. Raises Refusal if the engine is gone."""
        order, engine = instance.order, self._images.find_socket()
        if engine is None:
            raise Refusal(NO_RUNTIME, f"image {order.image}: this node has no container engine")
        inside = f"{SOCKET_FOLDER}/{SOCKET}" if has_socket else ""
        env = environment.build(order, secrets, {}, address=self._address, socket=inside, node_gpus=self._list_gpus())
        binds = [f"{self._jobs / order.folder_name}:{JOB_FOLDER}"]
        binds += [f"{source}:{path}" for path, source in mounts.items()]
        if has_socket:  # read-only: the job connects to the socket, and cannot put something else in its place
            binds.append(f"{self._socket(order).parent}:{SOCKET_FOLDER}:ro")
        return containers.runner_input(
            order,
            env | instance.pinning.env,
            engine=engine,
            image=self._images.name_for_engine(order.image, order.container.image_digest),
            binds=binds,
            own=instance.folder,
            address=self._address,
            owner=str(self._data),
            cpu_list=instance.pinning.cpu_list,
        )

    def _socket(self, order: Order) -> Path:
        return socket_path(self._data, order.instance, in_container=bool(order.image))

    def _environment(self, order: Order, secrets: Mapping[str, str], node_gpus: Collection[str]) -> dict[str, str]:
        socket = str(self._socket(order))
        return environment.build(order, secrets, os.environ, address=self._address, socket=socket, node_gpus=node_gpus)

    def _make_instance(self, order: Order, folder: Folder, facts: Instance, context: LaunchContext) -> JobInstance:
        tcp = next((int(port.partition("/")[0]) for port in order.ports if port.endswith("/tcp")), 0)
        directory = self._jobs / order.folder_name
        if order.image:  # the container has an environment of its own
            wrapper = (*containers.RUNNER, "exec", str(folder.container), order.instance)
            target = ProbeTarget(directory, {"PATH": os.defpath}, self._address, tcp, wrapper)
        else:
            target = ProbeTarget(directory, context.env, self._address, tcp, missing=context.missing)
        engine = self._images if order.image else None
        return JobInstance(
            order, folder, facts, target, self._report, socket=self._socket(order), engine=engine, mask=context.mask
        )

    def sweep_containers(self) -> None:
        """Remove the containers of instances that have ended while their engine was away."""
        assert self._tasks is not None, "call open() first"
        self._tasks.start_soon(supervised, self._sweep_containers)

    async def _sweep_containers(self) -> None:
        label = f"{containers.OWNER}={self._data}"
        with suppress(EngineError):  # the engine is gone again; the next one is asked again
            for name in await self._images.call(lambda engine: engine.list_containers(label)):
                instance = self._table.find(name)
                if name not in self.orphans and (instance is None or not instance.facts.alive):
                    log.info("removing a container that was left behind", instance=name)
                    await self._images.call(partial(Engine.remove_container, name=name))

    def _folder(self, name: str) -> Lock:
        """The lock for creating and removing a job's folder."""
        return self._folders.setdefault(name, Lock())

    def _watch(self, instance: JobInstance, failures: tuple[float, ...] = ()) -> None:
        """Start the task that watches an instance. `failures` are the times at which earlier ones failed."""
        assert self._tasks is not None, "call open() first"
        instance.watched = True
        recover = partial(self._watch_again, instance, failures)
        self._tasks.start_soon(partial(supervised, self._run, instance, recover=recover))

    async def _watch_again(self, instance: JobInstance, failures: tuple[float, ...], problem: str) -> None:
        """Re-adopt an instance whose task has failed, and repeat the report that may have been lost with it."""
        now = boottime()
        recent = (*(at for at in failures if now - at < READOPTION_WINDOW_SECONDS), now)
        if len(recent) > MAX_READOPTIONS:
            raise TaskFailed(f"cannot watch instance {instance.facts.id}", problem)
        await sleep(READOPT_DELAY_SECONDS)
        await instance.change(handover=instance.handover.progress.ready)
        self._watch(instance, recent)

    async def _run(self, instance: JobInstance) -> None:
        """Watch an instance to its end, and then forget its secrets."""
        await instance.run()
        await self._files.remove_secrets(instance.order.instance)

    async def _forget_older(self, order: Order) -> None:
        """Remove ended instances of a restarted job, except the latest and those whose end is not acknowledged."""
        ended = [
            instance
            for instance in self._table.in_directory(order.folder_name)
            if instance.ended.is_set() and instance.folder.end_acknowledged
        ]
        for instance in sorted(ended, key=lambda instance: instance.facts.at)[:-1]:
            await self._remove(instance)


async def _answer(work: Awaitable[Outcome | None]) -> Outcome:
    """The outcome of some work, also if the node refuses it or cannot do it now."""
    try:
        return await work or Applied()
    except Refusal as refusal:
        return Rejected(refusal.code, refusal.detail)
    except EngineError as error:
        return Deferred(str(error), RETRY_SECONDS)
    except OSError as error:
        return Deferred(f"{error.strerror or error}", RETRY_SECONDS)
