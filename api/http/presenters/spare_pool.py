"""Presenter for spare pools."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.api.http.presenters.base import Findings, Presenter, Sources, joined
from rmctl.api.http.presenters.report import Fact, Link, Section
from rmctl.controllers.kinds.spare_pool.report import describe_counts
from rmctl.resources.commands import command
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.spare_pool import SpareNode, SparePool
from rmctl.resources.names import Ref
from rmctl.store.db.transaction import Tx


class SparePoolPresenter(Presenter[SparePool]):
    kind = "spare-pool"

    def detail(self) -> str:
        problem = self.true_condition("Stalled") or self.true_condition("Unusable")
        if self.ready.reason not in ("AtTarget", "Provisioning", "Underflow"):
            return self.ready.message
        return joined(
            describe_counts(self.resource, self.resource.status), problem.message if problem else "", separator="; "
        )

    def facts(self) -> Iterable[Fact]:
        spec, status = self.resource.spec, self.resource.status
        yield Fact("Generation", self.generation)
        yield Fact("Target", str(spec.target_count))
        yield Fact("Instances", f"{spec.shape.instance_type} in {spec.shape.region}")
        yield Fact("Consumed", f"{status.consumed_last_hour} in the last hour")
        yield Fact("Warm for", joined(*spec.warm_for) or "-")
        yield Fact("Reserved for", (joined(*spec.reserved_for) or "-") + (" (exclusive)" if spec.exclusive else ""))
        yield from (Fact(node.name, joined(*self._state(node)), Ref("node", node.name)) for node in status.nodes)

    def explain(self, _tx: Tx, _sources: Sources) -> Findings:
        name, nodes = self.resource.name, self.resource.status.nodes
        rows = tuple((Link(Ref("node", node.name)), *self._state(node)) for node in nodes)
        sections = [Section("spares", "Spares", rows)]
        if stalled := self.true_condition("Stalled"):
            verb = "describe" if stalled.reason == "NoAccess" else "edit"
            kind = "spare-pool" if stalled.reason == "InvalidShape" else "pool"
            return Findings(sections, (command(verb, Ref(kind, name)),))
        return Findings(sections, tuple(command("why", f"node/{node.name}") for node in nodes if not node.ready)[:1])

    def _state(self, node: SpareNode) -> tuple[str, str]:
        """Return the spare's activity and warm-up progress, formatted for display."""
        if node.silent:
            return "silent", ""
        since = "" if node.last_activity is None else f" for {format_duration(int(self.now - node.last_activity))}"
        warmth = f"{node.warmth:.0%} warm" if node.ready and self.resource.spec.warm_for else ""
        return f"{'idle' if node.ready else 'launching'}{since}", warmth
