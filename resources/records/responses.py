"""The responses that an edge node has counted per instance, and the tests that rollouts and routes apply to them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

MIN_ERRORS = 5
RATE_FACTOR, RATE_MARGIN_PERCENT = 2, 5
SIGNIFICANCE = 0.001
MIN_REQUESTS_FOR_MAJORITY = 20
NEGLIGIBLE_SHARE = 1e-15
PROMPT_SECONDS = 5.0


class InstanceResponses(NamedTuple):
    """About the last minute's responses of one instance on one route. `errors` is how many were 5xx."""

    lineup: str
    """A digest of all the instances that the route had at the time, which therefore shared the same traffic."""
    instance: str
    """The instance's tag in the route's spec. Empty if the agent counts only per job."""
    requests: int
    errors: int
    unanswered: int = 0
    """How many were abandoned before the response header, or are still waiting for it after PROMPT_SECONDS."""
    slow: int = 0
    """How many others took longer than that."""


class EdgeReport(NamedTuple):
    routes: Mapping[str, Sequence[InstanceResponses]]
    """By route UID."""
    counts_instances: bool = True
    counted_seconds: Mapping[str, float] = {}
    """For each instance, how long its requests had been counted. The report may be much older than it seems."""


class Tally(NamedTuple):
    requests: int = 0
    errors: int = 0
    unanswered: int = 0
    slow: int = 0

    @classmethod
    def of(cls, responses: Iterable[InstanceResponses]) -> Tally:
        counts = ((row.requests, row.errors, row.unanswered, row.slow) for row in responses)
        return cls(*map(sum, zip(*counts, strict=True)))

    @property
    def failures(self) -> int:
        return self.errors + self.unanswered

    @property
    def answered(self) -> Tally:
        return self._replace(requests=self.requests - self.unanswered, unanswered=0)

    @property
    def is_prompt(self) -> bool:
        """False for an app with long polls or impatient clients, whose unanswered requests prove nothing."""
        return 100 * (self.unanswered + self.slow) <= RATE_MARGIN_PERCENT * self.requests

    @property
    def is_mostly_errors(self) -> bool:
        return self.requests >= MIN_REQUESTS_FOR_MAJORITY and 2 * self.failures > self.requests

    @property
    def is_outage(self) -> bool:
        """Without a predecessor to compare with, unanswered requests count only if nothing succeeds."""
        return self.answered.is_mostly_errors or MIN_REQUESTS_FOR_MAJORITY <= self.requests == self.failures

    @property
    def is_healthy(self) -> bool:
        return self.requests >= MIN_REQUESTS_FOR_MAJORITY and 100 * self.failures <= RATE_MARGIN_PERCENT * self.requests

    def is_clearly_worse_than(self, old: Tally) -> bool:
        # The rates are cross-multiplied, so that the boundary is exact.
        limit = (100 * RATE_FACTOR * old.failures + RATE_MARGIN_PERCENT * old.requests) * self.requests
        has_high_rate = 100 * self.failures * old.requests >= limit
        return self.failures >= MIN_ERRORS and has_high_rate and fisher_p(self, old) < SIGNIFICANCE


def fisher_p(new: Tally, old: Tally) -> float:
    """Fisher's one-sided exact test: the chance that `new` gets at least this many of the errors, if both are alike."""
    errors, p = new.failures + old.failures, 0.0
    log_total = _log_binomial(new.requests + old.requests, errors)
    for share in range(new.failures, min(errors, new.requests) + 1):
        term = math.exp(_log_binomial(new.requests, share) + _log_binomial(old.requests, errors - share) - log_total)
        p += term
        is_past_peak = share * old.requests >= (errors - share) * new.requests
        if is_past_peak and term <= p * NEGLIGIBLE_SHARE:
            break
    return min(p, 1.0)


def _log_binomial(n: int, k: int) -> float:
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)
