"""Supports older agents by setting the job variables they omit, and retrying rejected starts after an upgrade."""

from __future__ import annotations

import shlex
from collections.abc import Callable

from rmctl.api.agents.messages import Hello, command_to_wire
from rmctl.api.proto import agent_pb2 as wire
from rmctl.controllers.providers.agent_commands import Command, StartJob
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.store import effects, queue, resources
from rmctl.store.db.transaction import Tx

MEMBER = "RM_MEMBER"
RUN_TIME = "RM_RUN_TIME"
PORT = "RM_PORT"
REFUSAL_SECONDS = 3600.0
"""How long a job avoids a node that rejected it."""
Translator = Callable[[Command], wire.Command]


def translator_for(hello: Hello) -> Translator:
    """Return a function that translates commands into the form that this agent understands."""
    # Two releases identify as 0.1.0. Only the second one reports the machine's uptime.
    is_first_release = hello.inventory.agent_version == "0.1.0" and not hello.uptime
    return _for_first_release if is_first_release else command_to_wire


def _for_first_release(command: Command) -> wire.Command:
    """Translate a command for the first release, which ignores the replica and cron fields and rejects `RM_…` names.

    A wrapper shell sets the variables instead, and then execs the job.
    """
    message = command_to_wire(command)
    if isinstance(command, StartJob) and (variables := _missing_variables(command)):
        exports = " ".join(f"{name}={shlex.quote(value)}" for name, value in variables.items())
        message.start.command[:0] = ["/bin/sh", "-c", f'export {exports}; exec "$@"', "sh"]
    return message


def _missing_variables(start: StartJob) -> dict[str, str]:
    """Return the variables for the wrapper shell to set, or an empty dict if the job does not need them.

    The wrapper is avoided where possible, because it turns a missing program into a crash instead of a rejected start.
    """
    spec = start.spec
    if spec.image is not None or not spec.command:
        return {}
    # The first replica's spec does not include `count`. The only hint is that replicas are non-essential by default.
    replica = spec.member > 1 or not spec.requirements.essential
    referenced = any(name in argument for argument in spec.command for name in (MEMBER, PORT))
    if not (replica or referenced or start.run_time):
        return {}
    port = next(iter(spec.requirements.host_ports), "").partition("/")[0]
    variables = {MEMBER: str(spec.member), RUN_TIME: start.run_time, PORT: port}
    return {name: value for name, value in variables.items() if value}


def retry_refused_jobs(tx: Tx, hello: Hello, before: NodeFacts | None, *, is_joining: bool) -> None:
    """If the agent was upgraded or has joined anew, let the jobs that its node rejected retry it immediately."""
    is_upgraded = before is not None and before.inventory.agent_version != hello.inventory.agent_version
    if not (is_upgraded or is_joining):
        return
    for uid in effects.owners_of_lacking_starts(tx, hello.node, tx.now - REFUSAL_SECONDS):
        job = resources.by_uid(tx, uid)
        # Writing the status would mark a new generation as observed. The controller clears its rejections anyway.
        if job is None or job.status.observed_generation != job.generation:
            continue
        others = tuple(refusal for refusal in job.status.refusals if refusal.node != hello.node)
        if others != job.status.refusals:
            resources.replace_status(tx, job, job.status.model_copy(update={"refusals": others}))
            queue.enqueue(tx, job.ref)
