"""Sorts each instance's logged requests into the counts by which its version is judged."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field

from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.requests import SWITCHING_PROTOCOLS, LoggedRequest
from rmctl.resources.records.responses import PROMPT_SECONDS, WARM_UP_SECONDS

FIRST_CLIENT_ERROR, FIRST_SERVER_ERROR = 400, 500
InstanceKey = tuple[str, str, str]
"""A route's UID, a lineup and an instance."""


@dataclass
class ResponseCounts:
    """See `InstanceResponses` for the counts."""

    requests: int = 0
    abandoned: int = 0
    slow: int = 0
    late: int = 0
    others: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    """By client, method and path."""
    served: set[str] = field(default_factory=set)
    """The combinations of these that have had a response without an error."""

    def count(self, request: LoggedRequest, listed_at: float) -> None:
        self.requests += request.weight
        if request.status >= FIRST_SERVER_ERROR or request.is_broken:
            self.errors[request.client_text] += request.weight
        elif request.is_abandoned:
            self.abandoned += request.weight
        else:
            self.served.add(request.client_text)
            if request.milliseconds >= 1000 * PROMPT_SECONDS and request.status != SWITCHING_PROTOCOLS:
                self.slow += request.weight
                if request.is_late and request.at >= listed_at + WARM_UP_SECONDS:
                    self.late += request.weight
            elif request.status >= FIRST_CLIENT_ERROR or request.status == SWITCHING_PROTOCOLS:
                self.others += request.weight


def to_wire(
    periods: Mapping[InstanceKey, Sequence[ResponseCounts]], waiting: Mapping[InstanceKey, int]
) -> list[wire.InstanceResponses]:
    """A request that any instance of its route has served, such as the old version's, does not always fail."""
    served: defaultdict[str, set[str]] = defaultdict(set)
    for (route, _, _), counts in periods.items():
        served[route].update(*(each.served for each in counts))
    return [
        _instance_to_wire(key, periods.get(key, ()), waiting.get(key, 0), served[key[0]])
        for key in sorted({*periods, *waiting})
    ]


def _instance_to_wire(
    key: InstanceKey, periods: Sequence[ResponseCounts], waiting: int, served: Container[str]
) -> wire.InstanceResponses:
    route, lineup, instance = key
    errors = sum((period.errors for period in periods), Counter[str]())
    return wire.InstanceResponses(
        route_uid=route,
        lineup=lineup,
        instance=instance,
        requests=waiting + sum(period.requests for period in periods),
        errors=errors.total(),
        unanswered=waiting + sum(period.abandoned for period in periods),
        slow=sum(period.slow for period in periods),
        late=sum(period.late for period in periods),
        others=sum(period.others for period in periods),
        repeats=_count_repeats(errors, served),
    )


def _count_repeats(errors: Counter[str], served: Container[str]) -> int | None:
    """Return None if the log does not name clients."""
    if any(text.startswith("- ") for text in errors):
        return None
    return max((count for text, count in errors.items() if text not in served), default=0)
