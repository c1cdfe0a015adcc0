"""A builder for the start requests in agent tests."""

from __future__ import annotations

from typing import Any

from rmctl.agent.start_request import StartRequest


def an_order(**fields: Any) -> StartRequest:
    defaults = {
        "job": "ch-1.primary.encode",
        "job_uid": "u1",
        "instance": "u1-1-1",
        "instance_key": "primary",
        "attempt": 1,
        "command": ("true",),
    }
    return StartRequest(**(defaults | fields))
