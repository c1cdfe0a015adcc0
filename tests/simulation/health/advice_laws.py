"""Advice works: a command that a condition, an event, a problem or `why` suggests is accepted as printed."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import bindparam, select

from rmctl.api.http.access.roles import ROOT
from rmctl.cli.client import paths
from rmctl.resources.names import Ref
from rmctl.resources.registry import BY_NAME
from rmctl.resources.resource import ManagedResource
from rmctl.resources.status.health import ResourceHealth, health_of
from rmctl.store import resources
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import events
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import EventRecorded, ResourceDeleted, ResourceWritten
from tests.simulation.laws import Grace, Laws

if TYPE_CHECKING:
    from tests.simulation.world import World

QUOTED_COMMAND = re.compile(r"`(rmctl [^`]+)`(,? (?:and )?then )?")
MENTION = re.compile(r"rmctl (promote|restart|stop|node lost|volume restore|plan --lose)")
"""Without a subject, as in "was stopped with `rmctl stop`", these name a command rather than suggest one."""
LOOKING = re.compile(r"rmctl (-n \S+ )?(describe|get|logs|why) ")
RESTART = re.compile(r"rmctl (-n \S+ )?restart bundle/")
MISSING_TEMPLATE = re.compile(r'template "\S+" not found')
ROUTINE_EVERY = 8
"""Every run has the same healthy and changing verdicts, so only every eighth seed asks `why` about them."""
RECONCILE_SECONDS = 3.0
"""A condition may outlive the state that it advises on until its resource has been reconciled."""
_advising_events = prepared(
    select(events).where(events.c.id > bindparam("after"), events.c.message.like(bindparam("pattern")))
)


class Advice(NamedTuple):
    source: Ref
    situation: str
    """The reason of the condition, or the type of the event."""
    lines: tuple[str, ...]
    """The command, after the one that it is said to follow."""

    @property
    def key(self) -> tuple[str, ...]:
        """A command that only looks is checked once per run. Any other may be refused in another situation."""
        return self.lines if LOOKING.match(self.lines[-1]) else (self.situation, *self.lines)


class AdviceLaws(Laws):
    """Checks a resource's conditions when they have changed, and reads `why` and the problems at each new verdict."""

    def __init__(self, world: World) -> None:
        from tests.simulation.model.terminal import Terminal  # other profiles need neither the CLI nor the web server

        super().__init__(world)
        self._terminal = Terminal(world)
        self._unchecked: dict[str, ManagedResource[Any, Any]] = {}
        self._explained: set[ResourceHealth] = set()
        self._accepted: set[tuple[str, ...]] = set()
        self._last_event = 0
        self._refused = Grace(world, RECONCILE_SECONDS)

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=resource):
                self._unchecked[resource.uid] = resource
            case ResourceDeleted(resource=resource):
                self._unchecked.pop(resource.uid, None)
            case _:
                pass

    def check(self) -> None:
        if self.world.server is None:
            return
        refusals: list[str] = []
        has_new_problem = False
        with self.world.committed() as tx:
            for resource in list(self._unchecked.values()):
                state = health_of(resource)._replace(message="")
                advice = list(_in_conditions(resource))
                if is_new := self._needs_explaining(state):
                    advice += self._in_why(tx, resource)
                has_new_problem |= is_new and state.needs_attention(0.0)
                if refused := list(self._refusals(tx, advice)):
                    refusals += refused
                else:
                    self._explained.add(state)
                    del self._unchecked[resource.uid]
            if has_new_problem:
                for refusal in self._refusals(tx, self._in_problems(tx)):
                    self.world.fail(refusal)
        self._refused.observe(refusals)

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """Advice that was right when it was written must still work once the fleet has settled."""
        stored = (resource for kind in sorted(self.world.watcher.kinds) for resource in resources.list_all(tx, kind))
        advice = [each for resource in stored for each in _in_conditions(resource) if not LOOKING.match(each.lines[-1])]
        self._accepted -= {each.key for each in advice}
        return self._refusals(tx, advice)

    def _needs_explaining(self, verdict: ResourceHealth) -> bool:
        is_routine = verdict.nature in ("healthy", "changing")
        return verdict not in self._explained and not (is_routine and self.world.seed % ROUTINE_EVERY)

    def committed(self, notes: Sequence[object]) -> None:
        """An event is never revised, so it is judged by the state in which it was recorded.

        One that only announces a condition is judged with that condition.
        """
        if self.world.server is None or not any(map(_may_advise, notes)):
            return
        written = (note.resource for note in notes if isinstance(note, ResourceWritten))
        announced = {(each.source, each.lines) for resource in written for each in _in_conditions(resource)}
        with self.world.committed() as tx:
            advice = (each for each in self._in_new_events(tx) if (each.source, each.lines) not in announced)
            for refusal in self._refusals(tx, advice):
                self.world.fail(refusal)

    def _in_new_events(self, tx: Tx) -> list[Advice]:
        rows = tx.execute(_advising_events, {"after": self._last_event, "pattern": "%`rmctl %"}).all()
        self._last_event = max((row.id for row in rows), default=self._last_event)
        return [each for row in rows for each in _in_text(Ref(row.kind, row.name, row.project), row.type, row.message)]

    def _in_why(self, tx: Tx, resource: ManagedResource[Any, Any]) -> Iterator[Advice]:
        ref, reason = resource.ref, health_of(resource).reason
        scope = f"/namespaces/{ref.project}" if ref.project else ""
        report = self._terminal.get(tx, f"{ROOT}{scope}/{BY_NAME[ref.kind].plural}/{ref.name}/why")
        rows = [row for section in report["sections"] if section["id"] != "events" for row in section["rows"]]
        cells = [cell for row in rows for cell in ([row] if isinstance(row, str) else row)]
        for text in (report["sentence"], *report["next"], *cells):
            yield from _in_text(ref, reason, text)

    def _in_problems(self, tx: Tx) -> Iterator[Advice]:
        for incident in self._terminal.get(tx, paths.INCIDENTS)["items"]:
            root = incident["roots"][0]
            for text in (incident["sentence"], incident["next"]):
                yield from _in_text(Ref(root["kind"], root["name"], root["project"]), root["reason"], text)

    def _refusals(self, tx: Tx, advice: Iterable[Advice]) -> Iterator[str]:
        for each in advice:
            if each.key in self._accepted:
                continue
            self.world.counts["suggested commands"] += 1
            error = self._terminal.refusal(tx, *each.lines)
            if error and RESTART.match(each.lines[-1]) and MISSING_TEMPLATE.search(error):
                continue  # the manual says that the template has to be restored first
            if error and each.situation == "Paused" and "is already being moved" in error:
                continue  # a pause freezes the other conditions, and what they suggest has been requested since
            if error:
                commands = "`, then `".join(each.lines)
                yield f"{each.source} ({each.situation}) suggests `{commands}`, which fails: {error}"
            else:
                self._accepted.add(each.key)


def _may_advise(note: object) -> bool:
    """Most commits record only a write or an effect, and need no query."""
    return isinstance(note, EventRecorded) and not note.type.startswith(("Effect", "Resource", "Spec", "Audit"))


def _in_conditions(resource: ManagedResource[Any, Any]) -> Iterator[Advice]:
    for condition in resource.status.conditions:
        yield from _in_text(resource.ref, condition.reason, condition.message)


def _in_text(source: Ref, situation: str, text: str) -> Iterator[Advice]:
    """A text is either a command, or a sentence that quotes commands."""
    if text.startswith("rmctl "):
        yield Advice(source, situation, (text,))
        return
    earlier: tuple[str, ...] = ()
    for line, then in QUOTED_COMMAND.findall(text):
        if not MENTION.fullmatch(line):
            yield Advice(source, situation, (*earlier, line))
            earlier += (line,) if then else ()
