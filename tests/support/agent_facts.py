"""Single-node wrappers for the agent service's batched calls."""

from __future__ import annotations

from rmctl.api.agents.hello import HelloResult
from rmctl.api.agents.messages import Hello
from rmctl.api.agents.reports import AgentFacts, SequencedReport
from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.resources.records.agent_report import Instance


class UnbatchedFacts(AgentFacts):
    """Sends single-item batches, and raises the item's error."""

    def hello(self, hello: Hello) -> HelloResult:
        (greeting,) = self.hello_all([hello])
        if isinstance(greeting, BaseException):
            raise greeting
        return greeting

    def report(self, node: str, seq: int, instance: Instance) -> StopJob | None:
        (result,) = self.report_all([SequencedReport(node, seq, instance)])
        if isinstance(result, Exception):
            raise result
        return result


def hurry(facts: AgentFacts, node: str) -> None:
    """Raises StreamMoved."""
    (error,) = facts.retry_effects([node])
    if error is not None:
        raise error
