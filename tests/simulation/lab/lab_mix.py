"""The `lab` workload: members and an operator share a pool, and cancel, requeue, extend and preempt each other's work.

Each command names its author, so a law can tell whose code a node is about to run.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING, Any

from rmctl.api.http.services import Caller
from rmctl.controllers.workloads.expansion.bundle_jobs import RUN_KEEP_MIB
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job
from rmctl.resources.labels import PERSONAL_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.resource import USER_ANNOTATION
from rmctl.resources.version import MIN_VERSION, VERSION
from tests.simulation.batch.array_laws import ArrayLaws
from tests.simulation.batch.dependency_laws import DependencyLaws
from tests.simulation.batch.gang_laws import GangLaws
from tests.simulation.batch.queue_laws import QueueLaws
from tests.simulation.batch.time_limit_laws import TimeLimitLaws
from tests.simulation.capacity.preemption_laws import PreemptionLaws
from tests.simulation.disruptions.warning_laws import WarningLaws
from tests.simulation.lab.attempt_laws import AttemptLaws
from tests.simulation.lab.control_laws import CancelLaws, RequeueLaws
from tests.simulation.lab.id_laws import IdLaws
from tests.simulation.lab.lab_api import CALLERS, OPERATOR, OWNERS, SHARED, LabApi
from tests.simulation.lab.owner_laws import OwnerLaws
from tests.simulation.laws import Laws
from tests.simulation.model.machine import Process
from tests.simulation.workloads import features
from tests.simulation.workloads.features import Feature, register
from tests.simulation.workloads.mix import Mix

if TYPE_CHECKING:
    from tests.simulation.world import World

LAB_LAWS: tuple[type[Laws], ...] = (
    OwnerLaws, IdLaws, CancelLaws, RequeueLaws, PreemptionLaws, TimeLimitLaws,
    DependencyLaws, GangLaws, ArrayLaws, QueueLaws, AttemptLaws, WarningLaws,
)  # fmt: skip
TRAITS: list[Feature] = []
ACTIONS = [action for action in features.ACTIONS if action.name in ("drain", "interrupt", "lost_node", "crash")]
MAX_CHECKPOINTS = 2
WARNING = {"signal": "USR1", "seconds": 2}
CONTESTED = {"node": "node-a", "timeLimitSeconds": 6, "stopGraceSeconds": 0, "preemptible": False}
STUCK_SECONDS = 150.0


class LabMix(Mix):
    """`web` is the only service. The other bundles are finite, and have generated names."""

    features = sys.modules[__name__]

    def __init__(self, world: World) -> None:
        self.api = LabApi(world)
        super().__init__(world)

    def drivers_of(self, node: str) -> tuple[Driver, ...]:
        """An owner node runs other projects' jobs only in containers."""
        is_owner_node = node == "node-a" or (node == "node-b" and "second_owner_node" in self.traits)
        version = MIN_VERSION if node == "node-c" and "old_agent" in self.traits else VERSION
        return tuple(Driver(name, version) for name in ("owner" if is_owner_node else "process", "container"))

    def await_startup(self) -> None:
        self.world.scheduler.sleep(1.0)
        if "scavengers" in self.traits:
            for project in OWNERS:
                self.submit(project, self.pick(_filler, _filler, _gang, _array)(self) | {"preemptible": True})
        submit(self)
        self.world.scheduler.sleep(self.pick(0.0, 2.0))

    def entry(self, name: str = "run", **fields: Any) -> Document:
        """The job may succeed, fail or time out. With `checkpoint`, it requeues itself when it is signalled."""
        pick = self.pick
        script = {"exits": pick(2, 6, 12), "code": pick(0, 0, 1), "checkpoint": pick("", "exit", "stay")}
        return {
            "jobName": name,
            "runToCompletion": True,
            "requirements": {"requiredCapacity": pick(1, 2, 3), "onRuntimeFailure": "drop", "essential": False},
            "parameters": script,
            "stopGraceSeconds": pick(0, 2),
            "onDisconnect": pick("replace", "stop", "hold"),
            **pick({}, {"timeLimitSeconds": pick(4, 6, 9)}, {"timeLimitSeconds": pick(4, 6, 9), "warning": WARNING}),
            **pick({}, {}, {"requeue": True}, {"preemptible": True}),
            **fields,
        }

    def submit(self, project: str, *entries: Document, caller: Caller | None = None, **metadata: Any) -> None:
        caller = caller or CALLERS[project]
        image = {} if project in OWNERS else self.pick({}, {"image": "app:1"})
        one_off = self.pick({}, {"log": {"keepMiB": RUN_KEEP_MIB}}) if len(entries) == 1 else {}
        jobs = [{"command": self.command(caller), **image, **one_off, **entry} for entry in entries]
        metadata = {"generateName": "job-", "project": project, **metadata}
        self.api.apply(caller, "bundle", metadata, {"pool": "local", "jobs": jobs})

    def command(self, author: Caller) -> list[str]:
        return [author.name, str(self.next_version())]

    def pick_job(self, *projects: str) -> Job | None:
        """Prefer the jobs that are running."""
        jobs = [job for job in self.world.watcher.jobs.values() if job.project in (projects or CALLERS)]
        jobs += 2 * [job for job in jobs if job.status.phase == "running"]
        return self.pick(*jobs) if jobs else None

    def job_of(self, process: Process) -> Job | None:
        """Return the process's job, unless another group's workload has submitted it."""
        job = self.world.watcher.jobs.get(process.facts.uid)
        return job if job is not None and job.project in CALLERS else None

    def overseer(self, job: Job) -> Caller:
        return self.pick(CALLERS[job.project], CALLERS[job.project], OPERATOR)

    def control(self, job: Job, action: str, *, times: int = 1, **fields: Any) -> None:
        """Act on the job or one of its tasks. A client that repeats a request names the attempt."""
        tasks = job.spec.tasks
        if tasks is not None and (action == "requeue" or self.pick(True, True, False)):
            fields["task"] = tasks.first + self.world.random.randrange(tasks.size)
        if times > 1:
            fields["attempt"] = max(job.status.attempt, 1) if tasks is None else 1
        send = partial(self.api.control, self.overseer(job), job.ref, action=action, **fields)
        send()
        for _ in range(times - 1):
            self.later(send, self.pick(0.0, 0.3, 2.0, 6.0))

    def set_time_limit(self, job: Job, seconds: float) -> None:
        change = {"jobs": [{"jobName": job.spec.entry, "timeLimitSeconds": seconds}]}
        self.api.patch(self.overseer(job), _bundle(job), change)

    def signalled(self, process: Process) -> None:
        """The job saves its state, requeues itself more than once, and may exit before the server has answered."""
        job, script = self.world.watcher.jobs.get(process.facts.uid), process.command.spec.parameters
        task = None if process.slot is None else process.slot.task
        attempt = process.facts.attempt if task is None else task.attempt
        if job is None or not script.get("checkpoint") or attempt > MAX_CHECKPOINTS:
            return
        self.world.counts["checkpoints"] += 1
        request = {"action": "requeue", "attempt": attempt, "task": None if task is None else task.index}
        for seconds in (self.pick(0.0, 1.0, 2.0), self.pick(0.0, 2.1, 5.0)):
            self.world.outside.spawn("checkpoint", partial(self._request_later, seconds, job, request))
        if script["checkpoint"] == "exit" and task is None:
            end = partial(self.world.node(process.facts.node).machine.end, process, "exited", code=self.pick(0, 1))
            self.world.scheduler.later(self.pick(0.0, 1.0), end)

    def _request_later(self, seconds: float, job: Job, request: Document) -> None:
        self.world.scheduler.sleep(seconds)
        self.api.control(CALLERS[job.project], job.ref, **request)


def _bundle(job: Job) -> Ref:
    return Ref("bundle", job.spec.bundle, job.project)


def _gang(mix: LabMix) -> Document:
    return mix.entry(gang=True, count=2)


def _array(mix: LabMix) -> Document:
    seconds, total = mix.pick((0.25, 12), (3, 4), (7, 3))
    script = {"seconds": seconds, "fails": mix.pick(1, -1), "checkpoint": mix.pick("", "stay")}
    return mix.entry(tasks={"total": total, "retries": 0}, count=2, parameters=script)


def _filler(mix: LabMix) -> Document:
    """Enough long jobs to fill an owner node."""
    entry = mix.entry(count=2, parameters={"exits": 15, "code": 0, "checkpoint": mix.pick("", "", "exit")})
    entry["requirements"]["requiredCapacity"] = 2
    return entry | ({"timeLimitSeconds": 30} if "timeLimitSeconds" in entry else {})


def compete_for_turns(mix: LabMix) -> None:
    """ana's job runs again and again on one node, for which ben's job is waiting."""
    fields, requirements = CONTESTED, _share_of_a_node(mix, 0.6)
    way = mix.pick("crash", "restart", "edit", "retry")
    script = {"exits": 5, "code": int(way == "crash"), "seconds": 5, "fails": 0}
    entry = mix.entry("hog", requirements=requirements, parameters=script, log={}, **fields)
    mix.submit("user--ana", entry | ({"tasks": {"total": 1, "retries": 2}} if way == "retry" else {}))
    for _ in range(30):
        mix.world.scheduler.sleep(1.0)
        if any(process.command.spec.entry == "hog" for process in mix.world.processes()):
            break
    mix.submit("user--ben", mix.entry(requirements=requirements, parameters={"exits": 2, "code": 0}, **fields))
    for seconds in (2.0, 5.0) if way in ("restart", "edit") else ():
        mix.world.scheduler.sleep(seconds)
        for job in [job for job in mix.world.watcher.jobs.values() if job.spec.entry == "hog"]:
            if way == "edit":
                _edit(mix, job)
            else:
                mix.api.patch(CALLERS[job.project], _bundle(job), {"restartedAt": rfc3339(mix.world.scheduler.now)})


def hold_without_starting(mix: LabMix) -> None:
    """ana's job is placed on the node that ben's is waiting for, but cannot start until it is deleted."""
    fields, way = CONTESTED, mix.pick("job", "gang", "array", "after")
    address = {"env": {"PEER": "${job.peer.address}"}}
    shape = {
        "job": address,
        "gang": address | {"gang": True, "count": 2},
        "array": address | {"tasks": {"total": 2}},
        "after": {"after": {"peer": "completed"}},
    }[way]
    small = _share_of_a_node(mix, 0.1)
    entries = [
        mix.entry("stuck", requirements=_share_of_a_node(mix, 0.3 if way == "gang" else 0.6), **fields, **shape),
        mix.entry("peer", requirements=small, startMode="manual", **fields),
    ]
    if way == "after":  # it is placed early for a job that needs its address
        entries.append(mix.entry("client", requirements=small, env={"PEER": "${job.stuck.address}"}, **fields))
    mix.submit("user--ana", *entries)
    mix.world.scheduler.sleep(4.0)
    mix.submit("user--ben", mix.entry(requirements=_share_of_a_node(mix, 0.6), **fields))

    def delete() -> None:
        while stuck := [job for job in mix.world.watcher.jobs.values() if job.spec.entry == "stuck"]:
            if all(job.deleting for job in stuck):
                return
            mix.api.delete(OPERATOR, _bundle(stuck[0]))
            mix.world.scheduler.sleep(3.0)

    mix.later(delete, STUCK_SECONDS)


def _share_of_a_node(mix: LabMix, share: float) -> Document:
    return {
        "requiredCapacity": round(share * mix.world.profile.capacity_milli / 1000, 1),
        "onRuntimeFailure": "avoidSpare",
        "maxRestartsPerHour": 2,
        "essential": False,
    }


# Traits


@register(TRAITS, 0.6)
def second_owner_node(_mix: Mix) -> None:
    """See `LabMix.drivers_of`."""


@register(TRAITS, 0.3)
def old_agent(_mix: Mix) -> None:
    """See `LabMix.drivers_of`."""


@register(TRAITS, 0.8)
def lab_queue(mix: Mix) -> None:
    mix.pool["queue"] = {
        "backfill": mix.pick(True, True, True, False),
        "fairShare": mix.pick(True, False),
        "projects": {"*": {"limits": mix.pick({}, {"vcpu": 4}, {"vcpu": 6})}},
        **mix.pick({}, {}, {"maxTimeSeconds": 30}),
    }


@register(TRAITS, 0.6, requires=("lab_queue",))
def scavengers(_mix: Mix) -> None:
    """Preemptible jobs are submitted first."""


@register(TRAITS, 0.15)
def restore(mix: LabMix) -> None:
    """See `IdLaws`."""


@register(TRAITS, 0.3)
def late_extensions(mix: LabMix) -> None:
    """A request for more time races with the limit of each process or task that is about to time out."""

    def extend(job: Job, delay: float) -> None:
        mix.world.scheduler.sleep(delay)
        mix.set_time_limit(job, 20)

    def watch() -> None:
        while True:
            mix.world.scheduler.sleep(1.0)
            for process in [process for node in mix.world.nodes for process in node.machine.alive()]:
                began = process.began if process.slot is None else process.slot.began
                left = began + (process.limit or 0) - mix.world.scheduler.monotonic
                if 0 < left <= 1 and (job := mix.job_of(process)) is not None:
                    mix.world.outside.spawn("extend", partial(extend, job, left - mix.pick(0.0005, 0.04, 0.4)))

    mix.world.outside.spawn("extensions", watch)


# Actions


@register(ACTIONS, 14)
def submit(mix: LabMix) -> None:
    entry = mix.pick(LabMix.entry, LabMix.entry, _gang, _array)(mix)
    mix.submit(mix.pick(*OWNERS, *CALLERS), entry)


def submit_as_member(mix: LabMix) -> None:
    mix.submit("user--ana", mix.entry())


@register(ACTIONS, 4)
def submit_chain(mix: LabMix) -> None:
    """Chain two entries of one bundle, or a new bundle to an earlier one, as `sbatch --dependency` does."""
    goal, job = mix.pick("completed", "ended"), mix.pick_job()
    if job is not None and mix.pick(True, False):
        mix.submit(job.project, mix.entry(after={f"{job.spec.bundle}/{job.spec.entry}": goal}))
    else:
        mix.submit(mix.pick(*CALLERS), mix.entry("first"), mix.entry(after={"first": goal}))


def cancel_failed_dependent(mix: LabMix) -> None:
    """Cancel a job once its dependency has failed, and then requeue the dependency."""
    doomed = mix.entry("doomed", parameters={"exits": 1, "code": 1})
    mix.submit(mix.pick(*CALLERS), doomed, mix.entry(after={"doomed": "completed"}))

    def cancel_and_requeue() -> None:
        jobs = list(mix.world.watcher.jobs.values())
        for bundle in sorted({job.owner for job in jobs if job.spec.entry == "doomed"}):
            for job in sorted((job for job in jobs if job.owner == bundle), key=lambda job: not job.spec.after):
                mix.control(job, "cancel" if job.spec.after else "requeue")

    mix.later(cancel_and_requeue, 20.0)


@register(ACTIONS, 6)
def cancel(mix: LabMix) -> None:
    if (job := mix.pick_job()) is not None:
        mix.control(job, "cancel")
        if mix.pick(True, False):
            mix.later(mix.pick(partial(mix.control, job, "requeue"), partial(_edit, mix, job)), mix.pick(0.0, 2.0))


@register(ACTIONS, 8)
def requeue(mix: LabMix) -> None:
    if (job := mix.pick_job()) is not None:
        mix.control(job, "requeue", times=mix.pick(1, 3))


@register(ACTIONS, 2)
def send_signal(mix: LabMix) -> None:
    if (job := mix.pick_job()) is not None:
        mix.control(job, "signal", signal="USR1")


@register(ACTIONS, 8)
def change_time_limit(mix: LabMix) -> None:
    if (job := mix.pick_job()) is not None:
        mix.set_time_limit(job, mix.pick(3, 8, 20, 60))
        if mix.pick(True, False):
            mix.later(partial(mix.set_time_limit, job, mix.pick(3, 8, 20)), mix.pick(0.0, 0.3, 2.0))


@register(ACTIONS, 10)
def race_with_end(mix: LabMix) -> None:
    """Send a request just before or after a process exits or times out."""
    running = mix.pick_process(entry="run")
    job = None if running is None else mix.job_of(running[1])
    if running is None or job is None or running[1].slot is not None:
        return
    process = running[1]
    seconds = min(float(process.command.spec.parameters["exits"]), process.limit or 30)
    delay = process.began + seconds - mix.world.scheduler.monotonic + mix.pick(-0.4, -0.01, 0.01, 0.4)
    requests = (partial(mix.control, job, "requeue", times=mix.pick(1, 2)), partial(mix.control, job, "cancel"))
    mix.later(mix.pick(*requests, requests[0], partial(mix.set_time_limit, job, 20)), max(delay, 0.0))


@register(ACTIONS, 5)
def request_while_cut_off(mix: LabMix) -> None:
    """The job is the next to reach its limit. Its node is disconnected, or its agent is down."""
    running = [p for node in mix.world.nodes for p in node.machine.alive() if p.command.spec.runs_to_completion]
    if not running:
        return
    process = min(running, key=lambda each: each.began + (each.limit or 30))
    agent, job = mix.world.node(process.facts.node), mix.job_of(process)
    fail, recover = mix.pick((agent.link.cut, agent.link.restore), (agent.kill, lambda: agent.up or agent.start()))
    fail()
    mix.world.disturb()
    mix.later(recover, mix.pick(2.0, 6.0, 12.0))
    if job is not None:
        change = partial(mix.set_time_limit, job, mix.pick(3, 20, 20))
        mix.pick(change, change, partial(mix.control, job, "requeue", times=2), partial(mix.control, job, "cancel"))()


@register(ACTIONS, 6, requires=("scavengers",))
def submit_large(mix: LabMix) -> None:
    """The job needs several victims."""
    entry = mix.pick(LabMix.entry, _gang)(mix)
    entry["requirements"]["requiredCapacity"] = mix.pick(2, 4)
    mix.submit(mix.pick(*OWNERS), entry | {"preemptible": False})


@register(ACTIONS, 1.5)
def edit(mix: LabMix) -> None:
    if (job := mix.pick_job()) is not None:
        _edit(mix, job)


def _edit(mix: LabMix, job: Job) -> None:
    author = CALLERS[job.project]
    mix.api.patch(author, _bundle(job), {"jobs": [{"jobName": job.spec.entry, "command": mix.command(author)}]})


@register(ACTIONS, 4)
def oversee(mix: LabMix) -> None:
    """The operator changes a priority, or stops or deletes work."""
    if (job := mix.pick_job()) is None:
        return
    prioritize = partial(mix.api.patch, OPERATOR, _bundle(job), {"priority": mix.pick(-200, -100, 0, 5)})
    stop = partial(mix.api.patch, OPERATOR, job.ref, {"active": False})
    mix.pick(prioritize, prioritize, stop, partial(mix.api.delete, OPERATOR, _bundle(job)))()


@register(ACTIONS, 5)
def write_for_someone_else(mix: LabMix) -> None:
    """The operator or the other member writes something that would run under a member's account."""
    if (job := mix.pick_job(*OWNERS)) is None:
        return
    caller = mix.pick(OPERATOR, *(each for project, each in CALLERS.items() if project != job.project))
    command, account = mix.command(caller), OWNERS[job.project]
    changes = ({"command": command}, {"env": {"AUTHOR": caller.name}}, {"jobName": "extra", "command": command})
    change = {"jobs": [{"jobName": job.spec.entry, "timeLimitSeconds": 5, **mix.pick(*changes)}]}
    claims = mix.pick({}, {"annotations": {USER_ANNOTATION: account}}, {"labels": {PERSONAL_LABEL: "true"}})
    template = {"name": "default", "project": job.project}
    mix.pick(
        partial(mix.api.patch, caller, _bundle(job), change),
        partial(mix.api.patch, caller, _bundle(job), change),
        partial(mix.api.patch, caller, job.ref, {"command": command}),
        partial(mix.api.patch, caller, _bundle(job), {"restartedAt": rfc3339(mix.world.scheduler.now)}),
        partial(mix.submit, job.project, mix.entry(), caller=caller, **claims),
        partial(mix.submit, SHARED, mix.entry(owner=account)),
        partial(mix.api.apply, caller, "template", template, {"env": {"AUTHOR": caller.name}}),
    )()
