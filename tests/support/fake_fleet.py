"""Simulates many nodes in one process, to exercise a server: `python -m tests.support.fake_fleet --help`."""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import socket
import time
from contextlib import suppress

import grpc
from grpc import aio

from rmctl.agent.server.connection import OPTIONS, reconnect_delays
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.agent_pb2_grpc import AgentsStub
from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.transport.address import data_directory
from rmctl.cli.flags import Flags
from rmctl.resources.version import VERSION

RNG = random.Random(7)


def options(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.support.fake_fleet", description=__doc__)
    add = parser.add_argument
    add("--server", default=f"unix:{data_directory().absolute()}/agents.sock", help="the server's agent endpoint")
    add("--count", type=int, default=10, help="number of nodes")
    add("--prefix", default="fake", help="node name prefix: PREFIX-0, PREFIX-1, …")
    add("--pool", default="default")
    add("--capacity", type=float, default=4.0, help="vCPUs per node")
    add("--heartbeat", type=float, default=0.0, help="seconds between heartbeats [set by the server]")
    add("--silent-after", type=float, help="stop sending heartbeats after this many seconds")
    add("--answer-after", type=float, default=0.0, help="seconds to delay each response")
    add("--no-answers", action="store_true", help="never respond to commands")
    add("--reject", metavar="CODE[:TEXT]", help="reject every start, for example with JOB_REJECTED_NO_CAPACITY:full")
    add("--real", action="store_true", help="run each job's command as a child process")
    add("--bind", action="store_true", help="listen on the ports that a job declares, on --address")
    add("--address", default="127.0.0.1")
    add("--ready-after", type=float, default=0.0, help="seconds until a job is reported ready")
    add("--exit-after", type=float, help="seconds after which every job exits with --exit-code")
    add("--exit-code", type=int, default=1)
    add("--log", default="", help="text that every job writes to its log")
    return parser.parse_args(argv)


class Node:
    """A simulated node. Its jobs are held in memory, so they survive a reconnect but not a process restart."""

    def __init__(self, name: str, token: str, args: argparse.Namespace) -> None:
        self.name = name
        self._args = args
        self._token = token
        self._credential = os.urandom(32).hex()
        self._boot = os.urandom(8).hex()
        self._jobs: dict[str, Job] = {}
        self._results: dict[str, wire.Result] = {}
        self._out: asyncio.Queue[wire.Up] = asyncio.Queue()
        self._seq = 0
        self._tasks: set[asyncio.Task[None]] = set()

    async def run_forever(self) -> None:
        backoff = reconnect_delays(RNG.uniform)
        while True:
            with suppress(grpc.RpcError, asyncio.InvalidStateError):
                await self._run_session()
                backoff = reconnect_delays(RNG.uniform)
            await asyncio.sleep(next(backoff))

    async def _run_session(self) -> None:
        async with aio.insecure_channel(self._args.server.removeprefix("tcp://"), options=OPTIONS) as channel:
            stream = AgentsStub(channel).Session()
            self._out = asyncio.Queue()
            await stream.write(wire.Up(hello=self._hello()))
            first = await stream.read()
            if first is aio.EOF:
                return
            tasks = [
                asyncio.create_task(self._heartbeat_loop(self._args.heartbeat or first.welcome.heartbeat_seconds)),
                asyncio.create_task(self._write_loop(stream)),
            ]
            try:
                while (down := await stream.read()) is not aio.EOF:
                    if down.WhichOneof("message") == "command":
                        self._spawn(self._handle_command(down.command))
            finally:
                for task in tasks:
                    task.cancel()

    def _hello(self) -> wire.Hello:
        milli = int(self._args.capacity * 1000)
        inventory = wire.Inventory(
            capacity_milli=milli,
            cores=milli // 1000,
            memory_mib=65536,
            address=self._args.address,
            drivers=[wire.Driver(id="process")],
        )
        return wire.Hello(
            node=self.name, credential=self._credential, join_token=self._token, pool=self._args.pool,
            boot_id=self._boot, agent_version=VERSION, inventory=inventory, report_seq=self._seq,
            instances=[job.to_wire() for job in self._jobs.values() if job.code is None],
        )  # fmt: skip

    async def _write_loop(self, stream) -> None:
        while True:
            await stream.write(await self._out.get())

    async def _heartbeat_loop(self, seconds: float) -> None:
        started, seq = time.monotonic(), 0
        while self._args.silent_after is None or time.monotonic() - started < self._args.silent_after:
            seq += 1
            self._out.put_nowait(wire.Up(heartbeat=wire.Heartbeat(seq=seq)))
            await asyncio.sleep(seconds)

    def _spawn(self, work) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _handle_command(self, command: wire.Command) -> None:
        """Execute a command once, and resend the cached result if it is redelivered."""
        await asyncio.sleep(self._args.answer_after)
        if command.effect_id not in self._results:
            self._results[command.effect_id] = await self._execute(command)
        if not self._args.no_answers:
            self._out.put_nowait(wire.Up(result=self._results[command.effect_id]))

    async def _execute(self, command: wire.Command) -> wire.Result:
        applied = {"effect_id": command.effect_id, "outcome": wire.Result.APPLIED}
        match command.WhichOneof("action"):
            case "start" if self._args.reject:
                code, _, text = self._args.reject.partition(":")
                return wire.Result(
                    effect_id=command.effect_id, outcome=wire.Result.REJECTED, code=code, detail=text or code
                )
            case "start":
                job = Job(command.start, self._args)
                await job.begin()
                self._jobs[job.start.instance_id] = job
                self._spawn(self._report_lifecycle(job))
                return wire.Result(**applied, pid=job.pid)
            case "stop":
                job = self._jobs.get(command.stop.instance_id)
                if job is not None:
                    job.end(-signal.SIGTERM)
                return wire.Result(**applied)
            case _:
                return wire.Result(**applied)

    async def _report_lifecycle(self, job: Job) -> None:
        """Report the job's lifecycle as a real agent would: running, log output, ready, exited."""
        self._report(job)
        if self._args.log:
            tail = wire.LogTail(
                seq=1, job_uid=job.start.job_uid, job=job.start.job, instance_id=job.start.instance_id,
                attempt=job.start.attempt, bytes=f"{self._args.log}\n".encode(), at=time.time(),
            )  # fmt: skip
            self._out.put_nowait(wire.Up(log_tail=tail))
        if not await job.ended_within(self._args.ready_after):
            job.ready_at = time.time()
            self._report(job)
            await job.ended_within(self._args.exit_after)
            job.end(self._args.exit_code)
        self._report(job)

    def _report(self, job: Job) -> None:
        self._seq += 1
        self._out.put_nowait(wire.Up(report=wire.Report(seq=self._seq, instance=job.to_wire())))


class Job:
    """A simulated instance. `code` is None while it is running, and negative if it was killed by a signal."""

    def __init__(self, start: wire.Start, args: argparse.Namespace) -> None:
        self.start = start
        self._args = args
        self.pid = RNG.randrange(2**20, 2**22)
        self.began = time.time()
        self.ready_at = 0.0
        self.code: int | None = None
        self._exited = asyncio.Event()
        self._process: asyncio.subprocess.Process | None = None
        self._sockets: list[socket.socket] = []
        self._waiting: asyncio.Task[None] | None = None

    async def begin(self) -> None:
        for port in self.start.ports if self._args.bind else ():
            listener = socket.create_server((self._args.address, int(port.partition("/")[0])))
            self._sockets.append(listener)
        if self._args.real:
            devnull = asyncio.subprocess.DEVNULL
            self._process = await asyncio.create_subprocess_exec(
                *self.start.command, stdin=devnull, stdout=devnull, stderr=devnull, env={**os.environ, **self.start.env}
            )
            self.pid = self._process.pid
            self._waiting = asyncio.create_task(self._wait(self._process))

    async def _wait(self, process: asyncio.subprocess.Process) -> None:
        self.end(await process.wait())

    async def ended_within(self, seconds: float | None) -> bool:
        try:
            await asyncio.wait_for(self._exited.wait(), seconds)
        except TimeoutError:
            return False
        return True

    def end(self, code: int) -> None:
        if self.code is not None:
            return
        self.code = code
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
        for listener in self._sockets:
            listener.close()
        self._exited.set()

    def to_wire(self) -> wire.Instance:
        ended = self.code is not None
        state = wire.EXITED if ended else wire.READY if self.ready_at else wire.RUNNING
        instance = wire.Instance(
            job_uid=self.start.job_uid, job=self.start.job, instance_id=self.start.instance_id,
            instance_key=self.start.instance_key, attempt=self.start.attempt, state=state, pid=self.pid,
            ports=self.start.ports, started_at=self.began, ready_at=self.ready_at, at=time.time(),
        )  # fmt: skip
        if self.code is not None:
            instance.ran_seconds = time.time() - self.began
            instance.exit.CopyFrom(wire.Exit(code=self.code) if self.code >= 0 else wire.Exit(signal=-self.code))
        return instance


async def run(args: argparse.Namespace) -> None:
    session = Session(Flags())
    nodes = []
    for number in range(args.count):
        name = f"{args.prefix}-{number}"
        body = {"node": name, "pool": args.pool}
        nodes.append(Node(name, session.client.send("POST", paths.TOKENS, body)["token"], args))
    print(f"{args.count} nodes ready", flush=True)
    await asyncio.gather(*(node.run_forever() for node in nodes))


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(run(options()))
