"""Runs one case: deploys the old version, sends it a minute of traffic, and releases the new one."""

from __future__ import annotations

import asyncio
import json
import math
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rmctl.resources.records.responses import PROMPT_SECONDS
from tests.releases.cases import BUSY, Case, Harm
from tests.releases.edge import Edge
from tests.releases.traffic import Request, Traffic
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cli_runs import CliResult
from tests.support.http_serving import a_document

APP = Path(__file__).with_name("app.py")
FIRST_PORT = 8000
BASELINE_SECONDS = 60
APPLY_SECONDS = 300
DRAIN_SECONDS = 30
SETUP_TIMEOUT = "--timeout=300s"
RECOVERY_SECONDS = 90
RECOVERED_PAGES = 5
REPORT_SECONDS = 3
"""How long the edge takes to report a request during a rollout."""
EXIT_STALLED = 8


class Options(NamedTuple):
    seed: int
    recordings: Path | None


@dataclass(frozen=True)
class Result:
    case: Case
    outcome: Literal["released", "fell back", "halted", "error"]
    """`halted`: the apply failed, and the old version did not take over. `error`: the case could not be run."""
    verdict: str = ""
    seconds: float = 0
    """Until the apply returned."""
    recovery_seconds: float = 0
    """Until the last page that failed was requested."""
    reached: int = 0
    """How many jobs have run the new version."""
    failed_pages: int = 0
    pages: int = 0
    has_shown_harm: bool = False
    """Whether a page was bad early enough for the verdict. A quiet site's visitors may miss every broken path."""
    output: str = ""

    @property
    def problem(self) -> str | None:
        harm = self.case.release.harm
        if self.outcome == "error":
            return "did not run"
        if harm is Harm.NONE:
            return None if self.outcome == "released" else "must be released"
        if harm is Harm.MINOR:
            return None
        if self.outcome == "fell back":
            return "must reach only one job" if self.reached > 1 and self.case.rate == BUSY else None
        if self.case.must_fall_back:
            return "must fall back"
        return "must not pass" if self.verdict == "Passed" and self.has_shown_harm else None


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
            has_fallen_back = applied.code == EXIT_STALLED and await self._await_old_version()
            bundle = await self._edge.get(f"bundles/{self._name}")
            self._note_status(bundle)
        finally:
            self._traffic.stop()
        await self._traffic.wait_for_visitors()
        if applied.code == 0:
            outcome = "released"
        elif has_fallen_back and specifies_new_version(bundle):
            outcome = "fell back"
        else:
            outcome = "halted"
        pages = self._list_pages(applied_at)
        failed = [page for page in pages if page.has_failed]
        result = Result(
            self._case,
            outcome,
            verdict=bundle["status"]["rollout"].get("traffic", {}).get("web", {}).get("outcome", ""),
            seconds=returned_at - applied_at,
            recovery_seconds=max((page.start - applied_at for page in failed), default=0),
            reached=len({job for _, job, version, _ in self._read_member_events() if version == "new"}),
            failed_pages=len(failed),
            pages=len(pages),
            has_shown_harm=any(turns_bad_at(page) < returned_at - REPORT_SECONDS for page in pages),
            output=applied.out + applied.err,
        )
        if self._options.recordings:
            await self._record(self._options.recordings, result, applied_at)
        return result

    async def _await_old_version(self) -> bool:
        """Return True once no job is running the new version, and visitors are getting the old one again."""
        deadline = time.monotonic() + RECOVERY_SECONDS
        while time.monotonic() < deadline:
            latest = {job: (float(at), version) for at, job, version, _ in self._read_member_events()}
            if all(version == "old" for _, version in latest.values()):
                pages = self._list_pages(max(at for at, _ in latest.values()))
                if sum(page.version == "old" and not page.has_failed for page in pages) >= RECOVERED_PAGES:
                    return True
            await asyncio.sleep(1)
        return False

    def _list_pages(self, since: float) -> list[Request]:
        return [each for each in self._traffic.requests if each.client == "page" and each.start >= since]

    def _read_member_events(self) -> list[list[str]]:
        return [line.split() for line in self._member_events.read_text().splitlines()]

    async def delete(self) -> None:
        await self._edge.rmctl("delete", f"bundle/{self._name}")

    async def _apply_new_version(self) -> CliResult:
        seconds = APPLY_SECONDS
        if self._case.release.clients in ("polls", "streams"):
            seconds += DRAIN_SECONDS * (self._case.members - 1)  # each member waits for its long requests
        async with asyncio.TaskGroup() as tasks:
            watch = tasks.create_task(self._watch_status())
            result = await self._apply("new", self._case.release.behaviour, f"--timeout={seconds}s")
            watch.cancel()
        return result

    async def _watch_status(self) -> None:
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
        if self._case.has_backup:
            bundle |= {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {}}
        manifest = json.dumps(a_document("bundle", self._name, bundle))
        return await self._edge.rmctl("apply", "-f", "-", "--wait", *flags, stdin=manifest)

    def _note_status(self, bundle: Any) -> None:
        rollout = bundle["status"].get("rollout", {})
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
            "applied_at": applied_at,
            "returned_at": applied_at + result.seconds,
            "outcome": result.outcome,
            "verdict": result.verdict,
            "output": result.output,
        }
        changes = [
            {"type": "member", "at": float(at), "member": job, "version": version, "change": change}
            for at, job, version, change in self._read_member_events()
        ]
        requests = [{"type": "request", **asdict(request)} for request in self._traffic.requests]
        lines = (json.dumps(row) + "\n" for row in (summary, *changes, *self._rollouts, *requests))
        (directory / f"{self._case.name}.edge.log").write_bytes(self._edge.read_request_log(route["metadata"]["uid"]))
        (directory / f"{self._case.name}.jsonl").write_text("".join(lines))


def turns_bad_at(page: Request) -> float:
    if page.header_seconds is None or page.header_seconds >= PROMPT_SECONDS:
        return page.start + min(page.seconds or math.inf, PROMPT_SECONDS)
    return page.start + page.header_seconds if page.has_failed else math.inf


def specifies_new_version(bundle: Any) -> bool:
    return "new" in bundle["spec"]["jobs"][0]["command"]
