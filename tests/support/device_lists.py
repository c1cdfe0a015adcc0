"""Builds an agent's device list from a devices file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from rmctl.agent.hardware.device_list import DeviceList
from rmctl.agent.settings import AgentSettings


def device_list(root: Path, *entries: Any, flag: str = "add_devices", **fields: Any) -> DeviceList:
    (root / "devices.json").write_text(json.dumps(entries))
    return DeviceList(AgentSettings("a", "unix:/s", root, **{flag: root / "devices.json"}, **fields), root)
