"""Builds the lines of an edge proxy's request log."""

from __future__ import annotations

START = 1_700_000_000


def a_line(route="shop", *, at=1, job="shop.primary.web", weight=1, status=200, ms=7, state="----", path="/", tag=""):
    fields = (f"rq {(START + at) * 1000}", route, f"{job}_0{tag}", weight, status, ms, 80, state)
    return " ".join(map(str, (*fields, f'192.0.2.1 GET "{path}"\n'))).encode()
