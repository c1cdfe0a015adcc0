"""Waits until several resources reach a condition, with progress on stderr."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass

from rmctl.cli import messages
from rmctl.cli.client.kinds import BUNDLE, JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.watching import Change, Deadline, Topic, watch_all
from rmctl.cli.errors import CliError, ServerRefused, Stalled, TimedOut, UsageProblem
from rmctl.cli.output.progress import LineProgress, Progress, open_progress
from rmctl.cli.output.terminal import say, warn
from rmctl.cli.views.wire import Document, blocker, condition, is_behind, metadata, namespace, ready, status, title
from rmctl.resources.durations import format_duration
from rmctl.resources.records.messages import ask_administrator

DEFAULT_TIMEOUT = "10m"
BLOCKING = ("NoFit", "Provisioning", "CrashLooping", "Recovering", "NotReady", "Dropped", "NodeSilent")
"""Reasons of a job's Ready condition that explain why its bundle is not ready."""
BUNDLE_LABEL = "rmctl/bundle"
MOST_TOPICS = 4
MOST_BUNDLES = 64
"""The limit of values in a selector."""
STATUSES = {"true": "True", "false": "False", "unknown": "Unknown"}


def await_ready(
    session: Session, targets: Sequence[Target], seconds: float, *, past_canary: bool = False
) -> list[Document]:
    """As `await_goal`, with a warning for each resource that is ready but degraded.

    A canary pause ends the wait too, unless `past_canary`: the caller is the one who has to promote it.
    """
    found = await_goal(session, targets, READY if past_canary else READY_OR_PAUSED, seconds)
    for owner, project in dict.fromkeys((owner, namespace(doc)) for doc in found for owner in paused_rollouts(doc)):
        advice = f"{owner} is paused after its canary. Next: rmctl promote {owner}"
        say(session.scope_commands(advice, *filter(None, [project])))
    for document in found:
        if (degraded := condition(document, "ResilienceDegraded")).get("status") == "True":
            warn(f"{title(document)}: {degraded.get('message', 'degraded')}")
    return found


def await_goal(session: Session, targets: Sequence[Target], goal: Goal, seconds: float) -> list[Document]:
    """The documents as they reached the goal, without deleted ones. Raises TimedOut, NotWell and ServerRefused."""
    progress = open_progress(live=not session.flags.output)
    waiting = Wait(targets, goal, session.project, progress)
    waiting.is_limited = session.client.is_limited
    try:
        with progress, closing(watch_all(session, waiting.topics(), Deadline(seconds))) as changes:
            for change in changes:
                waiting.take(change)
                if not waiting.open:
                    break
    except TimeoutError:
        raise waiting.overdue(seconds) from None
    return waiting.reached


class Wait:
    """The targets that have not reached the goal (`open`), and the newest state of each target (`seen`)."""

    def __init__(
        self, targets: Sequence[Target], goal: Goal, default_project: str, progress: Progress | None = None
    ) -> None:
        self.goal = goal
        self.progress = progress or LineProgress()
        self.default_project = default_project
        self.open = {self._key(target): target for target in targets}
        self.seen: dict[tuple[str, str, str], Document] = {}
        self.listed: set[tuple[str, str, str]] = set()
        self.reached: list[Document] = []
        self.is_limited = False

    def _key(self, target: Target) -> tuple[str, str, str]:
        project = (target.project or self.default_project) if target.kind.namespaced else ""
        return (target.kind.name, project, target.name)

    def topics(self) -> list[Topic]:
        """One for each kind and project, which selects a single target by its name."""
        groups: dict[tuple[str, str], list[Target]] = {}
        for (kind, project, _), target in self.open.items():
            groups.setdefault((kind, project), []).append(target)
        return [
            Topic(
                found[0].kind, {"fieldSelector": f"metadata.name={found[0].name}"} if len(found) == 1 else {}, project
            )
            for (_, project), found in groups.items()
        ] + self._job_topics(groups)

    def _job_topics(self, groups: Mapping[tuple[str, str], Sequence[Target]]) -> list[Topic]:
        """The jobs of awaited bundles, whose states explain those of the bundles."""
        if len(groups) > MOST_TOPICS or any(kind == JOB.name for kind, _ in groups):
            return []
        return [
            Topic(JOB, {"labelSelector": f"{BUNDLE_LABEL} in ({_names(found[:MOST_BUNDLES])})"}, project, aside=True)
            for (kind, project), found in groups.items()
            if kind == BUNDLE.name
        ]

    def take(self, change: Change) -> None:
        """Raises NotWell for a stalled target and ServerRefused for a missing one."""
        if change.type == "SYNCED":
            self._synced(change.kind, change.project or self.default_project)
            return
        document = change.document
        key = (change.kind, namespace(document), str(metadata(document).get("name")))
        if key not in self.open:
            if change.kind == JOB.name and change.type != "DELETED" and _is_blocking(document):
                self._report(document)
            else:
                self.progress.clear(title(document))
            return
        if change.type == "LISTED":
            self.listed.add(key)
        if change.type == "DELETED":
            self._deleted(key)
            return
        self.seen[key] = document
        self._report(document)
        if self.goal.reached(document):
            self._done(key)
        else:
            self._refuse_stalled(document)

    def _synced(self, kind: str, project: str) -> None:
        """The list of one topic is complete. Those of the same kind in other projects may not be."""
        expected = [key for key in self.open if key[0] == kind and key[1] in ("", project)]
        for key in expected:
            if key not in self.listed:
                self._deleted(key)
        self.listed.difference_update(expected)

    def _deleted(self, key: tuple[str, str, str]) -> None:
        target = self.open[key]
        if isinstance(self.goal, Gone):
            self._done(key)
            return
        if isinstance(self.goal, Created):
            return
        place = f" in project {key[1]}" if key[1] else ""
        outcome = "was deleted" if key in self.seen else f"not found{place}"
        may_come = target.kind.name == JOB.name and key not in self.seen
        hint = f"rmctl wait {target} --for=create" if may_come else ""
        raise ServerRefused(
            404, "NotFound", f'{target.kind.name} "{str(target).partition("/")[2]}": {outcome}', hint=hint
        )

    def _done(self, key: tuple[str, str, str]) -> None:
        name = str(self.open.pop(key))
        if key in self.seen:
            self.reached.append(self.seen[key])
            name = title(self.seen[key])
        is_paused = self.goal == READY_OR_PAUSED and key in self.seen and paused_rollouts(self.seen[key])
        self.progress.finish(name, "paused" if is_paused else self.goal.outcome)

    def _report(self, document: Document) -> None:
        state = ready(document)
        if state.reason == "-" or (state.reason == "Deleting" and not state.message):
            return
        message = f": {state.message}" if state.message else ""
        self.progress.update(title(document), f"{state.reason}{message}{_way_out(document, self.is_limited)}")

    def _refuse_stalled(self, document: Document) -> None:
        found = stalled(document)
        if found and not isinstance(self.goal, Gone) and self.goal != WaitCondition("Stalled"):
            text = f"{title(document)} is stalled ({found.get('reason')}): {found.get('message', '')}"
            raise Stalled(text.rstrip(": "), hint=f"rmctl why {title(document)}")

    def overdue(self, seconds: float) -> CliError:
        """The error after `seconds`, about the first open target."""
        key, target = next(iter(self.open.items()))
        state = ready(self.seen[key]) if key in self.seen else None
        why = (
            f": {state.reason}{', ' + state.message if state.message else ''}" if state and state.reason != "-" else ""
        )
        hint = f"rmctl why {target}" if key in self.seen else ""
        return TimedOut(f"{target} {self.goal.missed} after {format_duration(seconds)}{why}", hint=hint)


def _way_out(job: Document, is_limited: bool) -> str:
    """The command for a job whose pool has no nodes."""
    if job.get("kind") != JOB.name or ready(job).reason != "NoFit" or blocker(job).get("reason") != "NoNodes":
        return ""
    command = f"rmctl node join NAME --pool {job['spec']['pool']}"
    return f". Next: {ask_administrator(command) if is_limited else command}"


def _is_blocking(job: Document) -> bool:
    """A deletion has a blocker only while a silent node delays it."""
    return ready(job).reason in BLOCKING or blocker(job).get("reason") == "Deleting"


def _names(targets: Sequence[Target]) -> str:
    return ",".join(target.name for target in targets)


def stalled(document: Document) -> Document:
    """The Stalled condition if it is true of the current spec, else empty."""
    found = condition(document, "Stalled")
    current = found.get("status") == "True" and not is_behind(document) and _is_current(found, document)
    return found if current else {}


def paused_rollouts(document: Document) -> list[str]:
    """The owners, as KIND/NAME, whose canary pause this bundle, node service or template is waiting for."""
    if is_behind(document):
        return []
    if document.get("kind") == "template":
        return list(status(document).get("paused") or ())
    if document.get("kind") not in ("bundle", "node-service"):
        return []
    rollout = status(document).get("rollout") or {}
    is_paused = (rollout.get("suspended") or {}).get("reason") == "Canary" and not rollout.get("promoted")
    return [title(document)] if is_paused else []


def _is_current(found: Document, document: Document) -> bool:
    observed, generation = found.get("observedGeneration"), metadata(document).get("generation")
    return not isinstance(observed, int) or not isinstance(generation, int) or observed >= generation


@dataclass(frozen=True)
class WaitCondition:
    """`--for=Ready`, `--for=condition=TYPE[=STATUS]`."""

    type: str
    status: str = "True"

    @property
    def outcome(self) -> str:
        return self.type.lower() if self.status == "True" else str(self)

    @property
    def missed(self) -> str:
        return f"has not reached {self}"

    def reached(self, document: Document) -> bool:
        found = condition(document, self.type)
        return found.get("status") == self.status and not is_behind(document) and _is_current(found, document)

    def __str__(self) -> str:
        return self.type if self.status == "True" else f"{self.type}={self.status}"


@dataclass(frozen=True)
class ReadyOrPaused(WaitCondition):
    """The goal of `--wait`."""

    def reached(self, document: Document) -> bool:
        return super().reached(document) or (bool(paused_rollouts(document)) and not stalled(document))


@dataclass(frozen=True)
class Created:
    """`--for=create`, which also waits for a resource that does not exist yet."""

    outcome = "created"
    missed = "does not exist"

    def reached(self, _document: Document) -> bool:
        return True

    def __str__(self) -> str:
        return "created"


@dataclass(frozen=True)
class Gone:
    """`--for=delete`."""

    outcome = "deleted"
    missed = "still exists"

    def reached(self, _document: Document) -> bool:
        return False

    def __str__(self) -> str:
        return "delete"


@dataclass(frozen=True)
class Value:
    """`--for=jsonpath=EXPRESSION[=VALUE]`. Without a value, any that is not empty is enough."""

    expression: str
    value: str | None = None

    @property
    def outcome(self) -> str:
        return str(self)

    @property
    def missed(self) -> str:
        return f"has not reached {self}"

    def reached(self, document: Document) -> bool:
        from rmctl.cli.output.jsonpath import evaluate

        found = evaluate(self.expression, document)
        if "status" in self.expression and is_behind(document):
            return False
        return found == self.value if self.value is not None else found != ""

    def __str__(self) -> str:
        return self.expression if self.value is None else f"{self.expression}={self.value}"


Goal = WaitCondition | Created | Gone | Value
READY = WaitCondition("Ready")
READY_OR_PAUSED = ReadyOrPaused("Ready")


def parse_goal(text: str) -> Goal:
    """Raises UsageProblem."""
    word, _, rest = text.partition("=")
    if text.lower() == "ready":
        return READY
    if text.lower() == "create":
        return Created()
    if text.lower() == "delete":
        return Gone()
    if word == "condition" and rest:
        kind, _, status = rest.partition("=")
        wanted = STATUSES.get(status.lower() or "true")
        if kind and wanted:
            return WaitCondition(kind, wanted)
    if word == "jsonpath" and rest:
        return _value(rest)
    raise UsageProblem(messages.FOR.format(text=text))


def _value(text: str) -> Value:
    """Splits at the closing brace of the expression or, without braces, at the last `=` outside brackets."""
    from rmctl.cli.output.jsonpath import evaluate

    end = text.rfind("}=") + 1 if "{" in text else _equals(text)
    goal = Value(text[:end], text[end + 1 :]) if end > 0 else Value(text)
    evaluate(goal.expression, {})
    return goal


def _equals(text: str) -> int:
    end = text.rfind("=")
    return end if end > 0 and "]" not in text[end:] else 0
