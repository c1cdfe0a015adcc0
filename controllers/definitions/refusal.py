"""The result of a write that the server has refused to make for a definition or a workflow."""

from __future__ import annotations

from typing import NamedTuple


class Refusal(NamedTuple):
    message: str
