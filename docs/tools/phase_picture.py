"""Draws a job's phases and their usual transitions. Run `python docs/tools/phase_picture.py`."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, get_args

from rmctl.resources.kinds.job import Phase


class Arrow(NamedTuple):
    """A transition's cause, its SVG path, and the position, alignment and width in characters of its label."""

    cause: str
    path: str
    x: int
    y: int
    align: str = ""
    width: int = 20


PICTURE = Path(__file__).resolve().parents[1] / "images" / "job-phases.svg"
BOXES = {
    "dormant": (10, 60, ""),
    "scheduled": (10, 260, ""),
    "pending": (170, 160, "yellow"),
    "starting": (350, 160, "blue"),
    "running": (530, 160, "green"),
    "completed": (700, 160, ""),
    "stopping": (350, 20, "blue"),
    "backoff": (350, 280, "yellow"),
    "dropped": (700, 280, "red"),
}
ARROWS = {
    ("dormant", "pending"): Arrow("rmctl start", "M65 104V172H170", 73, 140, "left"),
    ("scheduled", "pending"): Arrow("start time nears", "M65 260V192H170", 73, 230, "left"),
    ("pending", "starting"): Arrow("placed", "M280 182H350", 315, 174),
    ("starting", "running"): Arrow("started", "M460 182H530", 495, 174),
    ("running", "completed"): Arrow("exit 0", "M640 182H700", 670, 174),
    ("running", "stopping"): Arrow("spec change, restart, migration or stop", "M585 160V42H460", 593, 92, "left", 21),
    ("stopping", "pending"): Arrow("next instance", "M350 52H225V160", 233, 108, "left"),
    ("stopping", "dormant"): Arrow("rmctl stop", "M350 32H65V60", 200, 25),
    ("running", "backoff"): Arrow("failure or lost node", "M565 204V302H460", 557, 244, "right", 12),
    ("starting", "backoff"): Arrow("failed start", "M405 204V280", 397, 246, "right"),
    ("backoff", "pending"): Arrow("within 60 s", "M350 302H225V204", 285, 294),
    ("running", "dropped"): Arrow(
        "failure beyond the restart limit, or onRuntimeFailure: drop", "M605 204V302H700", 613, 244, "left", 33
    ),
}
NOTES = (
    "A new job begins as pending, dormant (startMode: manual) or scheduled (a start time or cron schedule).",
    "rmctl restart returns a completed or dropped job to pending. A cron job returns to scheduled after each run.",
)
HEAD = """\
<svg xmlns="http://www.w3.org/2000/svg" width="820" height="400" viewBox="0 0 820 400" role="img">
  <title>The phases of a job</title>
  <style>
    text { font: 13px system-ui, sans-serif; fill: #1f2328; text-anchor: middle }
    .name { font-size: 15px; font-weight: 600 }
    .note { font-size: 12px; fill: #57606a }
    .left { text-anchor: start }
    .right { text-anchor: end }
    rect { fill: #fff; stroke: #57606a }
    .page { stroke: none }
    .blue { fill: #ddf4ff; stroke: #0969da }
    .green { fill: #dafbe1; stroke: #1a7f37 }
    .yellow { fill: #fff8c5; stroke: #9a6700 }
    .red { fill: #ffebe9; stroke: #cf222e }
    .arrow { fill: none; stroke: #57606a; stroke-width: 1.4; marker-end: url(#head) }
  </style>
  <marker id="head" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="7" markerHeight="7" orient="auto-start-reverse">
    <path d="M0 0 10 5 0 10z" fill="#57606a"/>
  </marker>
  <rect x="0" y="0" width="820" height="400" rx="6" class="page"/>
"""


def picture() -> str:
    return HEAD + "".join(f"  {element}\n" for element in elements()) + "</svg>\n"


def elements() -> Iterator[str]:
    for phase in get_args(Phase):
        x, y, color = BOXES[phase]
        yield f'<rect x="{x}" y="{y}" width="110" height="44" rx="6" class="{color}"/>'
        yield text(x + 55, y + 27, "name", phase)
    for arrow in ARROWS.values():
        yield f'<path d="{arrow.path}" class="arrow"/>'
        for number, line in enumerate(textwrap.wrap(arrow.cause, arrow.width)):
            yield text(arrow.x, arrow.y + 16 * number, f"note {arrow.align}".strip(), line)
    for number, note in enumerate(NOTES):
        yield text(410, 360 + 18 * number, "note", note)


def text(x: int, y: int, classes: str, content: str) -> str:
    return f'<text x="{x}" y="{y}" class="{classes}">{content}</text>'


if __name__ == "__main__":
    PICTURE.write_text(picture(), encoding="utf-8")
