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
WARM_UP_SECONDS = 20.0
"""Until an instance has been in its route for this long, slowness does not count against it."""
MISSING_ANSWERS_DEVIATIONS = 2.5
"""With random arrivals, prompt answers fall this far below their usual rate in about one period of 200."""
REFUSAL_DEVIATIONS = 3.5
REMAINING_ANSWERS_SHARE = 0.1
USUAL_SECONDS = 300.0


class InstanceResponses(NamedTuple):
    """About the last minute's responses of one instance on one route."""

    lineup: str
    """A digest of all the instances that the route had at the time, which therefore shared the same traffic."""
    instance: str
    """The instance's tag in the route's spec. Empty if the agent counts only per job."""
    requests: int
    errors: int
    """How many got a 5xx, or a response that the job broke off."""
    unanswered: int = 0
    """How many were abandoned before the response header, or are still waiting for it after PROMPT_SECONDS."""
    slow: int = 0
    """How many others took longer than that. Streams and downloads do, so these are neither prompt nor failures."""
    late: int = 0
    """How many of the slow ones are failures after all, because their header took that long."""
    repeats: int = 0
    """How many of the errors may be one client repeating a request that always fails."""
    others: int = 0
    """How many of the quick ones got a 4xx or were cut short by their client, and how many were WebSockets."""


class Tally(NamedTuple):
    requests: int = 0
    errors: int = 0
    unanswered: int = 0
    slow: int = 0
    late: int = 0
    repeats: int = 0
    others: int = 0

    @classmethod
    def of(cls, responses: Iterable[InstanceResponses]) -> Tally:
        return cls(*map(sum, zip(*(row[2:] for row in responses), strict=True)))

    @property
    def failures(self) -> int:
        return self.errors + self.unanswered + self.late

    @property
    def answers(self) -> int:
        """The successful responses, however slow."""
        return self.requests - self.errors - self.unanswered - self.others

    @property
    def certain(self) -> Tally:
        """Leave out the failures that a healthy version has too: long polls, and one client's repeated request."""
        return Tally(self.requests - self.unanswered - self.late - self.repeats, self.errors - self.repeats)

    @property
    def is_mostly_bad(self) -> bool:
        return self.requests >= MIN_REQUESTS_FOR_MAJORITY and 2 * self.failures > self.requests

    @property
    def is_mostly_broken(self) -> bool:
        """Like `is_mostly_bad`, but only of the requests that were answered."""
        return Tally(self.requests - self.unanswered, self.errors).is_mostly_bad

    @property
    def is_healthy(self) -> bool:
        return self.requests >= MIN_REQUESTS_FOR_MAJORITY and 100 * self.failures <= RATE_MARGIN_PERCENT * self.requests

    def over(self, seconds: float) -> Period:
        prompt = self.requests - self.errors - self.unanswered - self.slow - self.others
        return Period(prompt, self.failures, self.slow - self.late, seconds, self.others)

    def is_outage(self, seconds: float, usual: Period) -> bool:
        """A route that has always answered slowly is working, but one that answers nothing is not."""
        if self.is_mostly_broken or MIN_REQUESTS_FOR_MAJORITY <= self.requests == self.errors + self.unanswered:
            return True
        return self.is_mostly_bad and self.over(seconds).has_collapsed_from(usual)

    def has_higher_rate_than(self, old: Tally) -> bool:
        # The rates are cross-multiplied, so that the boundary is exact.
        limit = (100 * RATE_FACTOR * old.failures + RATE_MARGIN_PERCENT * old.requests) * self.requests
        return 100 * self.failures * old.requests >= limit

    def leaves_more_unanswered_than(self, peer: Tally) -> bool:
        """Compare with an instance that had the same mix of requests. Its 4xx responses may be long polls here."""
        excusable = Tally(peer.requests, peer.failures + peer.others)
        hanging = Tally(self.requests, unanswered=self.unanswered + self.late)
        return hanging.is_clearly_worse_than(excusable)

    def is_clearly_worse_than(self, old: Tally) -> bool:
        return self.failures >= MIN_ERRORS and self.has_higher_rate_than(old) and fisher_p(self, old) < SIGNIFICANCE


class Period(NamedTuple):
    """The prompt answers, the failures, and the slow and other responses that are neither, in a number of seconds."""

    prompt: float = 0.0
    failures: float = 0.0
    slow: float = 0.0
    seconds: float = 0.0
    others: float = 0.0

    @classmethod
    def of(cls, periods: Iterable[Period]) -> Period:
        return cls(*map(sum, zip(*periods, strict=True)))

    def scaled_to(self, seconds: float) -> Period:
        factor = seconds / self.seconds if self.seconds else 0.0
        return Period(self.prompt * factor, self.failures * factor, self.slow * factor, seconds, self.others * factor)

    @property
    def tally_of_a_minute(self) -> Tally:
        minute = self.scaled_to(min(self.seconds, 60))
        failures = math.ceil(minute.failures)
        return Tally(int(minute.prompt + minute.slow + minute.others) + failures, failures)

    def at_most(self, minute: Tally) -> Period:
        """Lower the prompt answers to the rate of the latest minute, since visitors may have been leaving."""
        latest = minute.over(min(self.seconds, 60)).scaled_to(self.seconds)
        return self._replace(prompt=min(self.prompt, latest.prompt))

    def has_lost_answers_since(self, before: Period) -> bool:
        """Return True if failures have taken the place of prompt answers, instead of coming on top of them."""
        usual = before.scaled_to(self.seconds)
        # A cold cache has only delayed some answers, and a new 413 has only changed some.
        expected = usual.prompt - max(self.slow - usual.slow, 0) - max(self.others - usual.others, 0)
        missing, added = expected - self.prompt, self.failures - usual.failures
        if missing <= 1 or added < missing / 4:  # there are merely fewer visitors
            return False
        if missing < min(added / 2, expected / 4):  # on a busy route, even a small dip would be significant
            return False
        return self._shortfall(expected, before) > MISSING_ANSWERS_DEVIATIONS

    def may_be_refusing(self, before: Period) -> bool:
        """Return True if added 4xx responses stand where nearly all the usual answers should."""
        usual = before.scaled_to(self.seconds)
        is_nearly_silent = self.prompt + self.slow + self.failures < REMAINING_ANSWERS_SHARE * usual.prompt
        return is_nearly_silent and self.others - usual.others > usual.prompt / 2

    def count_refusals(self, before: Period, settled_share: float) -> int:
        """Return the number of added 4xx responses, or 0 if chance could explain the missing answers.

        Outside the `settled_share` of the period, they may be missing only because they are slow.
        """
        usual = before.scaled_to(self.seconds)
        is_refusing = self.may_be_refusing(before) and settled_share > 0
        if not is_refusing or self._shortfall(usual.prompt * settled_share, before) <= REFUSAL_DEVIATIONS:
            return 0
        return round(self.others - usual.others)

    def _shortfall(self, expected: float, before: Period) -> float:
        """Return by how many standard deviations the prompt answers are below the expected number."""
        return _deviations(self.prompt + 0.5, self.prompt + before.prompt, expected / (expected + before.prompt))

    def has_collapsed_from(self, usual: Period) -> bool:
        return 2 * self.prompt < usual.scaled_to(self.seconds).prompt and self.has_lost_answers_since(usual)

    def followed_by(self, latest: Period, elapsed_seconds: float) -> Period:
        """Return a moving total of about the last USUAL_SECONDS. An outage never becomes usual, however long it is."""
        if latest.has_collapsed_from(self):
            return self
        if self.seconds < latest.seconds:  # the route's traffic is younger than the latest period
            return latest.scaled_to(min(self.seconds + elapsed_seconds, latest.seconds))
        added = latest.scaled_to(min(elapsed_seconds, latest.seconds))
        total = Period.of((self, added))
        return total.scaled_to(min(total.seconds, USUAL_SECONDS))


class EdgeReport(NamedTuple):
    routes: Mapping[str, Sequence[InstanceResponses]]
    """By route UID."""
    counts_instances: bool = True
    counted_seconds: Mapping[str, float] = {}
    """For each instance, how long its requests had been counted. The report may be much older than it seems."""
    seconds: float = 0.0
    """The length of the period that the counts cover."""
    usual: Mapping[str, Period] = {}
    """Each route's recent past, which the server adds when it stores the report."""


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


def _deviations(count: float, total: float, share: float) -> float:
    """The G-test: how many standard deviations `count` is below its `share` of `total`. It also suits small counts."""
    expected, rest = total * share, total - count
    if count >= expected:
        return 0.0
    return math.sqrt(2 * max(count * math.log(count / expected) + rest * math.log(rest / (total - expected)), 0.0))


def _log_binomial(n: int, k: int) -> float:
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)
