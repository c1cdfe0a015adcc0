"""The fuzz targets pass on their seeds, and on every input that once broke a parser."""

from __future__ import annotations

import pytest

from rmctl.resources.selectors import SelectorError, parse_devices
from tests.fuzz.targets import TARGETS

REGRESSIONS = [
    pytest.param("frames", b"\0\0\0\0" + b"\1\0\0\0\xff\xff\xff\xffout", id="frame header claims 4 GiB"),
    pytest.param("selector", b"vram >= 1e999", id="bound overflows a float"),
]


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_passes_on_its_seeds(name: str) -> None:
    for seed in TARGETS[name].seeds:
        TARGETS[name].check(seed)


@pytest.mark.parametrize(("name", "data"), REGRESSIONS)
def test_an_input_that_broke_a_parser_passes(name: str, data: bytes) -> None:
    TARGETS[name].check(data)


def test_a_selector_bound_that_overflows_is_rejected() -> None:
    with pytest.raises(SelectorError, match='column 8: "1e999" is out of range'):
        parse_devices("vram >= 1e999")
