"""Multiline strings in YAML output use block style and survive a round trip."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rmctl.cli.output.formats import emit_yaml
from rmctl.cli.views.editable import as_yaml
from rmctl.resources.documents.yaml import yaml_value


def test_a_multiline_string_is_printed_as_a_literal_block(capsys: pytest.CaptureFixture[str]) -> None:
    document = {"files": {"site.conf": "server {\n\tlisten 80;\n}\n"}}
    emit_yaml(document)
    shown = "files:\n  site.conf: |\n    server {\n    \tlisten 80;\n    }\n"
    assert (capsys.readouterr().out, as_yaml(document)) == (shown, shown)


@given(st.text(st.sampled_from("ab \n\t\r:#-'\"\x1b\u2028"), max_size=12))
def test_every_string_round_trips(text: str) -> None:
    document = {"files": {"a": text}, "next": 1}
    assert yaml_value(as_yaml(document)) == document
