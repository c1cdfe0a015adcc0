"""Models behave the same after `speed_up_attribute_reads`."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
from pydantic import BaseModel
from rmctl.resources.conditions import Condition
from rmctl.resources.kinds.custom import DefinedSpec
from rmctl.resources.model import speed_up_attribute_reads

speed_up_attribute_reads()
speed_up_attribute_reads()

class Later(BaseModel):
    _private: int = 2

spec = DefinedSpec(extra=1)
print("__getattr__" in dir(Condition), spec.extra, Later()._private, hasattr(spec, "missing"))
"""


def test_only_models_with_extra_fields_or_private_attributes_keep_the_hook() -> None:
    """The change affects the whole process, so it is made in a child."""
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "False 1 2 False\n"
