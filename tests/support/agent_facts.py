"""Calls that the agent service batches, made for a single node."""

from __future__ import annotations

from rmctl.api.agents.reports import AgentFacts


def hurry(facts: AgentFacts, node: str) -> None:
    """Raises StreamMoved."""
    (error,) = facts.hurry_all([node])
    if error is not None:
        raise error
