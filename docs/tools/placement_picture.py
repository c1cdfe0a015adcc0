"""Generates the placement trace diagram and output in fleet-rules.md. Run `python docs/tools/placement_picture.py`."""

from __future__ import annotations

from html import escape
from pathlib import Path
from typing import NamedTuple

from rmctl.placement import (
    Amounts,
    Ask,
    Claim,
    DeviceView,
    FleetView,
    NodeView,
    PoolPolicy,
    Request,
    TierPolicy,
    node_devices,
    plan,
)
from rmctl.placement.context import context_of
from rmctl.placement.criteria import level_scores
from rmctl.placement.explain.trace import format_trace, trace_of
from rmctl.placement.filters import FILTERS

DOCS = Path(__file__).resolve().parents[1]
PICTURE, PAGE = DOCS / "traced-decision.svg", DOCS / "reference" / "fleet-rules.md"
BEGIN, END = "<!-- traced decision -->\n", "<!-- end of the traced decision -->\n"
FONT = 'font-family="sans-serif" font-size="13"'
POLICY = PoolPolicy(tiers=(TierPolicy(name="local"),))
REQUEST = Request(
    owner="default/hd.primary.encode",
    pool="default",
    bundle="hd",
    role="primary",
    job="encode",
    amounts=Amounts(8000),
    devices=(Ask("gpu", 4, topology="nvlink-all"),),
)
STEPS = (
    "pin", "tier", "excluded", "schedulable", "reserved", "labels", "fits", "ports", "fits (devices)", "topology",
    "exclusive", "separate", "together", "zone",
)  # fmt: skip
"""The display names of the filters, in order. The `pool` filter is omitted."""


class Row(NamedTuple):
    """One node's result. `step` is the filter that rejected it, or None if it passed all of them."""

    node: str
    step: int | None
    verdict: str
    evidence: str
    level: float | None


def fleet() -> FleetView:
    """Build five nodes in one tier: two fit, one has GPUs without NVLink, one has no GPUs, and one is cordoned."""
    view = FleetView()
    for name, gpu_count, linked, used, no_schedule in (
        ("gpu-a", 8, True, 0, ()),
        ("gpu-b", 8, True, 2, ()),
        ("gpu-c", 8, False, 0, ()),
        ("box", 0, False, 0, ()),
        ("old", 0, False, 0, ("cordoned",)),
    ):
        gpus = [DeviceView(f"{name}-{index}", "gpu", position=index) for index in range(gpu_count)]
        ids = [gpu.id for gpu in gpus]
        links = {(a, b): "NV4" if linked else "PHB" for a in ids for b in ids if a < b}
        view.put_node(
            NodeView(
                name=name,
                pool="default",
                tier="local",
                capacity=Amounts(16_000, 16, 65_536),
                no_schedule=no_schedule,
                board=node_devices(gpus, links) if gpus else None,
            )
        )
        if used:
            devices = tuple((gpu, 1000) for gpu in ids[:used])
            view.put_claim(Claim(f"{name}/1", name, "default/old.primary.x", Amounts(4000), devices=devices))
    return view


def rows() -> list[Row]:
    view = fleet()
    decision, context = plan(REQUEST, view, POLICY), context_of(REQUEST, view, POLICY.tiers[0])
    results = []
    for index, entry in enumerate(decision.ranked):
        packing = level_scores(POLICY.ranking, entry.key)["packing"]
        results.append(Row(entry.node, None, "feasible" if index else "chosen", f"packing {packing:g}", packing))
    rules = [rule for name, rule in FILTERS if name != "pool"]
    for rejection in decision.rejections:
        node = view.node(rejection.node)
        assert node is not None
        step = next(index for index, rule in enumerate(rules) if rule(REQUEST, node, context) is not None)
        results.append(Row(rejection.node, step, "rejected", rejection.text, None))
    return results


def generated() -> str:
    """Return the generated part of the page: the diagram and the output of `plan --trace`."""
    trace = trace_of(plan(REQUEST, fleet(), POLICY), REQUEST, fleet(), POLICY)
    printed = "".join(f"    {line}\n" for line in format_trace(trace).splitlines())
    picture = f"![The filters that each of five nodes passes, and where it is rejected](../{PICTURE.name})\n"
    return f"{picture}\n`rmctl plan --trace` prints the same decision as:\n\n{printed}"


def picture() -> str:
    """Draw a row per node: a dot for each filter passed, a cross where it is rejected, and then the evidence."""
    left, step, top, height = 90, 34, 120, 36
    right, results = left + step * len(STEPS) + 14, rows()
    total_height = top + height * len(results) + 20
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 960 {total_height}" role="img" {FONT}>',
        "<title>Why hd/primary/encode runs on the chosen node</title>",
        f'<rect width="960" height="{total_height}" fill="#ffffff"/>',
    ]
    for index, name in enumerate(STEPS):
        x = left + step * index + step // 2
        lines.append(
            f'<text x="{x}" y="{top - 14}" transform="rotate(-50 {x} {top - 14})" fill="#333333">{name}</text>'
        )
    lines.append(f'<text x="{right}" y="{top - 14}" fill="#333333">ranking</text>')
    for number, row in enumerate(results):
        y = top + height * number + height // 2
        bold = ' font-weight="bold"' if row.verdict == "chosen" else ""
        lines.append(f'<text x="14" y="{y + 5}" fill="#111111"{bold}>{row.node}</text>')
        passed = range(len(STEPS) if row.step is None else row.step)
        lines += [f'<circle cx="{left + step * index + step // 2}" cy="{y}" r="5" fill="#3b7a57"/>' for index in passed]
        if row.step is None:
            bar_width, label = round(120 * (row.level or 0)), f"{row.evidence}, {row.verdict}"
            lines.append(f'<rect x="{right}" y="{y - 8}" width="{bar_width}" height="16" fill="#7fb69a"/>')
            lines.append(f'<text x="{right + 130}" y="{y + 5}" fill="#111111"{bold}>{label}</text>')
        else:
            x = left + step * row.step + step // 2
            cross = f"M{x - 6} {y - 6}L{x + 6} {y + 6}M{x + 6} {y - 6}L{x - 6} {y + 6}"
            lines.append(f'<path d="{cross}" stroke="#b03a2e" stroke-width="3"/>')
            lines.append(f'<text x="{x + 16}" y="{y + 5}" fill="#b03a2e">{escape(row.evidence)}</text>')
    return "\n".join((*lines, "</svg>")) + "\n"


def page(text: str) -> str:
    """Return the page with its generated part replaced."""
    before, _, rest = text.partition(BEGIN)
    return f"{before}{BEGIN}\n{generated()}\n{END}{rest.partition(END)[2]}"


if __name__ == "__main__":
    PICTURE.write_text(picture(), encoding="utf-8")
    PAGE.write_text(page(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
