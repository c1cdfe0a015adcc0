"""Chart geometry for node capacity, restarts in the last hour, and migration phases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.resources.durations import format_age, format_duration

WIDTH = 240.0
HEIGHT = 14
GAP = 1.0
HOUR = 3600.0
HOUR_WIDTH = 480.0
AXIS_MINUTES = (60, 45, 30, 15, 0)


class Segment(NamedTuple):
    """A bar segment. `x` and `width` are SVG units; `kind` is "claimed", "free" or "kept"; `label` names the owner."""

    kind: str
    x: float
    width: float
    label: str = ""


class Bar(NamedTuple):
    """A stacked bar. `label` describes it for screen readers."""

    parts: tuple[Segment, ...]
    label: str
    width: float = WIDTH
    height: int = HEIGHT


class JobShare(NamedTuple):
    """One job's share of a capacity bar."""

    amount: float
    label: str


def bar(total: float, cap: float, claimed: float, label: str, shares: Sequence[JobShare] = ()) -> Bar:
    """Build a capacity bar. All amounts use the same unit. If `claimed` exceeds `total`, it fills the whole bar.

    `shares` are drawn as separate segments if they add up to `claimed`.
    """
    extent = max(total, cap, claimed, 0.0)
    if extent == 0:
        return Bar((Segment("kept", 0.0, WIDTH),), label)
    edges = (0.0, min(claimed, extent), max(min(cap, extent), min(claimed, extent)), extent)
    positions = [round(edge / extent * WIDTH, 1) for edge in edges]
    parts = [
        Segment(kind, x, round(end - x, 1))
        for kind, x, end in zip(("claimed", "free", "kept"), positions, positions[1:], strict=False)
    ]
    if abs(sum(share.amount for share in shares) - claimed) < 0.001 and shares:
        parts[:1] = _claimed_parts(shares, extent)
    return Bar(tuple(part for part in parts if part.width > 0), label)


def _claimed_parts(shares: Sequence[JobShare], extent: float) -> list[Segment]:
    parts, x = [], 0.0
    for share in shares:
        width = share.amount / extent * WIDTH
        gap = GAP if width > 2 * GAP else 0.0
        parts.append(Segment("claimed", round(x, 1), round(width - gap, 1), share.label))
        x += width
    return parts


class AxisMark(NamedTuple):
    x: float
    label: str


class RestartChart(NamedTuple):
    """A chart of the last hour: a mark per restart, an axis in minutes, and a label for screen readers."""

    marks: tuple[AxisMark, ...]
    scale: tuple[AxisMark, ...]
    label: str
    width: float = HOUR_WIDTH
    height: int = 34


def restart_chart(restarts: Sequence[float], now: float, ceiling: int) -> RestartChart | None:
    """Chart the restarts in the last hour, or return None if there were none. `restarts` are Unix timestamps."""
    recent = [at for at in sorted(restarts) if 0 <= now - at <= HOUR]
    if not recent:
        return None
    marks = tuple(
        AxisMark(round((1 - (now - at) / HOUR) * HOUR_WIDTH, 1), f"{format_age(now - at)} ago") for at in recent
    )
    scale = tuple(
        AxisMark(round((1 - minutes / 60) * HOUR_WIDTH, 1), f"-{minutes}m" if minutes else "now")
        for minutes in AXIS_MINUTES
    )
    times = ", ".join(mark.label for mark in marks)
    return RestartChart(marks, scale, f"{len(recent)} of {ceiling} restarts in the last hour: {times}")


class Span(NamedTuple):
    """A phase from `start` to `end`, in seconds. `kind` is "before" or "after" the point of no return."""

    kind: str
    name: str
    start: float
    end: float

    @property
    def text(self) -> str:
        return f"{self.name} {format_duration(self.end - self.start)}"


class Timeline(NamedTuple):
    """Consecutive phases, with widths proportional to their durations. `spoken` is the text alternative."""

    parts: tuple[Segment, ...]
    spoken: str
    label: str
    width: float = WIDTH
    height: int = HEIGHT


def timeline(spans: Sequence[Span], label: str) -> Timeline:
    """Build a timeline from chronologically ordered `spans`. Spans too short to draw appear only in `spoken`."""
    start = spans[0].start
    scale = WIDTH / max(spans[-1].end - start, 0.001)
    parts = []
    for span in spans:
        x, width = (span.start - start) * scale, (span.end - span.start) * scale
        gap = GAP if width > 2 * GAP and span is not spans[-1] else 0.0
        parts.append(Segment(span.kind, round(x, 1), round(width - gap, 1), span.text))
    return Timeline(tuple(part for part in parts if part.width > 0), ", ".join(span.text for span in spans), label)
