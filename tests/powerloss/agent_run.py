"""The agent workload that is traced: `python -m tests.powerloss.agent_run DIRECTORY`.

Two jobs start concurrently. One exits with code 3, and the other is stopped. Whatever the jobs do and the server would
receive is logged to the file `observed`, as one JSON array per line.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import anyio
from anyio import to_thread

from rmctl.agent.containers.images import ImageManager
from rmctl.agent.jobs import fork_client
from rmctl.agent.jobs.admission import NodeResources
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.server.commands import CommandExecutor
from rmctl.agent.server.journal import Journal
from rmctl.agent.server.log_tails import LogShipper
from rmctl.agent.server.outbox import Outbox
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.agent_report import Instance
from tests.support.waiting import until

OBSERVED = "observed"
TRACER = {name: os.environ.get(name, "") for name in ("LD_PRELOAD", "TRACE_BELOW", "TRACE_INTO")}
SCRIPT = """
observe() {{ printf '["%s", "%s"]\\n' "$1" "$RM_INSTANCE" >>{observed}; }}
trap 'observe terminated; exit 0' TERM
observe ran
{then}
"""


async def main(data: Path) -> None:
    fork_client.ENVIRONMENT |= TRACER
    journal = Journal(data / "journal", compact_bytes=1500)
    outbox, images = Outbox(journal), ImageManager("none")

    def observe(*fact: object) -> None:
        with (data / OBSERVED).open("a") as file:
            file.write(json.dumps(fact) + "\n")

    async def report(facts: Instance) -> None:
        await outbox.report(facts)
        for message in outbox.take():
            observe("report", message.report.seq)
            journal.acknowledge(message.report.seq)
        if not facts.alive:
            observe("exited", facts.id, [facts.code, facts.signal, facts.cause])
            exits[facts.id].set()

    async def execute(effect: str, **action: object) -> None:
        result = await commands.execute(wire.Command(effect_id=effect, **action))
        assert result.outcome == wire.Result.APPLIED, result
        observe("result", effect)

    async def start(name: str, then: str) -> None:
        command = ["sh", "-c", SCRIPT.format(observed=data / OBSERVED, then=then)]
        fields = {"job_uid": name, "instance_id": name, "job": f"{name}.primary.j", "stop_grace_seconds": 60}
        await execute(f"start-{name}", start=wire.Start(**fields, command=command, env=TRACER))

    supervisor = Supervisor(data, "node-a", "127.0.0.1", NodeResources(4000, 4, 1024), report, images)
    commands = CommandExecutor(journal, supervisor, LogShipper(supervisor, outbox), images, outbox)
    short, long = (f"{name}-{os.getpid()}" for name in ("short", "long"))
    exits = {short: anyio.Event(), long: anyio.Event()}
    async with anyio.create_task_group() as tasks:
        supervisor.open(tasks)
        await supervisor.adopt()
        tasks.start_soon(start, short, "exit 3")
        await start(long, "sleep 1000 & touch up; wait")
        await to_thread.run_sync(until, (data / "jobs" / f"{long}.primary.j" / "up").exists)
        await execute(f"stop-{long}", stop=wire.Stop(instance_id=long))
        for exited in exits.values():
            await exited.wait()


if __name__ == "__main__":
    anyio.run(main, Path(sys.argv[1]))
