"""Runs one case: deploys the old version, sends it a minute of traffic, and releases the new one."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

from tests.releases.cases import Case, Harm
from tests.releases.edge import Edge
from tests.releases.traffic import Traffic
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cli_runs import CliResult
from tests.support.http_serving import a_document

APP = Path(__file__).with_name("app.py")
FIRST_PORT = 8000
BASELINE_SECONDS = 60
GUARD_SECONDS = 150
DRAIN_SECONDS = 30
SETUP_TIMEOUT = "--timeout=300s"
GUARDED_TAIL_SECONDS = 3
UNGUARDED_TAIL_SECONDS = 30
EXIT_STALLED = 8


class Options(NamedTuple):
    seed: int
    is_guarded: bool
    recordings: Path | None


@dataclass(frozen=True)
class Result:
    case: Case
    outcome: Literal["released", "undone", "halted", "error"]
    """`halted`: the apply failed, and left the new version in place. `error`: the case could not be run."""
    verdict: str = ""
    """The last `status.rollout.traffic` outcome of the release, as opposed to that of its undo."""
    seconds: float = 0
    failed_pages: int = 0
    pages: int = 0
    output: str = ""

    @property
    def problem(self) -> str | None:
        harm = self.case.release.harm
        if self.outcome == "error":
            return "did not run"
        if harm is Harm.NONE:
            return None if self.outcome == "released" else "must be released"
        if harm is Harm.MINOR or self.outcome == "undone":
            return None
        if self.case.must_be_undone:
            return "must be undone"
        return "must not pass" if self.verdict == "Passed" else None


class Trial:
    def __init__(self, case: Case, number: int, edge: Edge, options: Options) -> None:
        self._case = case
        self._edge = edge
        self._options = options
        self._name = case.name.replace(".", "-")
        self._host = f"{self._name}.example.com"
        self._port = FIRST_PORT + 10 * number
        self._member_events = edge.directory / f"{self._name}.events"
        self._traffic = Traffic(edge, self._host, f"{options.seed} {case.name}")
        self._rollouts: list[dict[str, Any]] = []
        self._verdict = ""

    async def deploy(self) -> None:
        result = await self._apply("old", self._case.release.old_behaviour, SETUP_TIMEOUT)
        assert result.code == 0, result
        result = await self._edge.rmctl("wait", f"route/{self._host}", SETUP_TIMEOUT)
        assert result.code == 0, result

    async def release(self) -> Result:
        self._traffic.start(self._case.rate, self._case.release.clients)
        try:
            await asyncio.sleep(BASELINE_SECONDS)
            applied_at = time.time()
            applied = await self._apply_new_version()
            returned_at = time.time()
            bundle = await self._edge.get(f"bundles/{self._name}")
            self._note_status(bundle)
            is_undone = not specifies_new_version(bundle)
            if is_undone:
                await self._edge.rmctl("wait", f"bundle/{self._name}", "--timeout=60s")
            await asyncio.sleep(GUARDED_TAIL_SECONDS if self._options.is_guarded else UNGUARDED_TAIL_SECONDS)
        finally:
            self._traffic.stop()
        await self._traffic.wait_for_visitors()
        if applied.code == 0 and not is_undone:
            outcome = "released"
        elif applied.code == EXIT_STALLED and is_undone:
            outcome = "undone"
        else:
            outcome = "halted"
        pages = [each for each in self._traffic.requests if each.client == "page" and each.start >= applied_at]
        failed = sum(page.has_failed for page in pages)
        output = applied.out + applied.err
        result = Result(self._case, outcome, self._verdict, returned_at - applied_at, failed, len(pages), output)
        if self._options.recordings:
            await self._record(self._options.recordings, result, applied_at)
        return result

    async def delete(self) -> None:
        await self._edge.rmctl("delete", f"bundle/{self._name}")

    async def _apply_new_version(self) -> CliResult:
        seconds = GUARD_SECONDS
        if self._case.release.clients in ("polls", "streams"):
            seconds += DRAIN_SECONDS * (self._case.members - 1)  # each member waits for its long requests
        flags = ("--undo-on-failure",) if self._options.is_guarded else ()
        async with asyncio.TaskGroup() as tasks:
            watch = tasks.create_task(self._watch_status())
            result = await self._apply("new", self._case.release.behaviour, f"--timeout={seconds}s", *flags)
            watch.cancel()
        return result

    async def _watch_status(self) -> None:
        """An undo replaces the rollout's status, so the verdict that caused it is visible only for a moment."""
        while True:
            async for bundle in self._edge.watch_bundle(self._name):
                self._note_status(bundle)

    async def _apply(self, version: str, behaviour: str, *flags: str) -> CliResult:
        job = a_job_entry(
            command=[sys.executable, "-IS", str(APP), "${port}", version, behaviour, str(self._member_events)],
            count=self._case.members,
            requirements={"requiredCapacity": 0.01, "requiredHostPorts": [f"{self._port}+/tcp"]},
            routes=[{"host": self._host, "tls": False}],
        )
        if self._case.release.has_probe:
            job["readiness"] = {"http": "/healthz"}
        bundle = a_bundle(job, pool="default")
        if version == "new" and not self._options.is_guarded:
            bundle["update"] = {"haltOnErrors": False, "minReadySeconds": 30}
        manifest = json.dumps(a_document("bundle", self._name, bundle))
        return await self._edge.rmctl("apply", "-f", "-", "--wait", *flags, stdin=manifest)

    def _note_status(self, bundle: Any) -> None:
        rollout = bundle["status"].get("rollout", {})
        if specifies_new_version(bundle):
            self._verdict = rollout.get("traffic", {}).get("web", {}).get("outcome", self._verdict)
        if not self._rollouts or self._rollouts[-1]["rollout"] != rollout:
            self._rollouts.append({"type": "status", "at": time.time(), "rollout": rollout})

    async def _record(self, directory: Path, result: Result, applied_at: float) -> None:
        route = await self._edge.get(f"routes/{self._host}")
        summary = {
            "type": "case",
            "name": self._case.name,
            "release": self._case.release.name,
            "harm": self._case.release.harm.name.lower(),
            "members": self._case.members,
            "rate": self._case.rate,
            "seed": self._options.seed,
            "is_guarded": self._options.is_guarded,
            "applied_at": applied_at,
            "returned_at": applied_at + result.seconds,
            "outcome": result.outcome,
            "verdict": result.verdict,
            "output": result.output,
        }
        changes = [
            {"type": "member", "at": float(at), "member": int(port), "version": version, "change": change}
            for at, port, version, change in map(str.split, self._member_events.read_text().splitlines())
        ]
        requests = [{"type": "request", **asdict(request)} for request in self._traffic.requests]
        lines = (json.dumps(row) + "\n" for row in (summary, *changes, *self._rollouts, *requests))
        (directory / f"{self._case.name}.edge.log").write_bytes(self._edge.read_request_log(route["metadata"]["uid"]))
        (directory / f"{self._case.name}.jsonl").write_text("".join(lines))


def specifies_new_version(bundle: Any) -> bool:
    return "new" in bundle["spec"]["jobs"][0]["command"]
