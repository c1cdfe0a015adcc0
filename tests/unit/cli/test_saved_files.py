"""Settings, contexts, tokens and scripts as editors save them, and as they are pasted from web pages."""

from __future__ import annotations

import pytest

from rmctl.api.listeners import InvalidListenAddress, listener
from rmctl.cli.client.transport.contexts import read_token
from rmctl.cli.commands.config import read_contexts
from rmctl.cli.errors import CliError
from rmctl.cli.server.settings import read
from rmctl.cli.slurm.directives import read_directives
from rmctl.resources.validation import Invalid

SETTINGS = 'data = "/srv/a\u00a0b"\nlogLevel = "debug"\n'


def settings(tmp_path, data):
    (tmp_path / "server.toml").write_bytes(data)
    return read({}, config=tmp_path / "server.toml", environment={})


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_settings_file_may_have_a_byte_order_mark(tmp_path, newline):
    saved = SETTINGS.replace("\n", newline).encode("utf-8-sig")
    assert settings(tmp_path, saved) == settings(tmp_path, SETTINGS.encode())


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (SETTINGS.encode("utf-16"), "not UTF-8 (it looks like UTF-16)"),
        ('data = "\u00a0" x'.encode(), "Expected newline or end of document after a statement (at line 1, column 12)"),
    ],
)
def test_an_unreadable_settings_file_gets_the_cause(tmp_path, data, problem):
    with pytest.raises(Invalid) as invalid:
        settings(tmp_path, data)
    assert [error.message for error in invalid.value.errors] == [problem]


def test_contexts_and_tokens_may_have_a_byte_order_mark(tmp_path, monkeypatch):
    monkeypatch.setenv("RMCTL_CONFIG", str(tmp_path / "config.toml"))
    (tmp_path / "config.toml").write_text('current = "a"\n', encoding="utf-8-sig")
    (tmp_path / "token").write_text("abc\r\n", encoding="utf-8-sig")
    assert (read_contexts(), read_token(tmp_path / "token")) == ({"current": "a"}, "abc")


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("--job-name=a\u00a0--time=10", "a no-break space (U+00A0)"),
        ("-J a\u00a0-t\u00a010", "a no-break space (U+00A0)"),
        ("--output=out.log\u00a0", "a no-break space (U+00A0)"),
        ("--job-name=a\u202f--time=10", "a special space (U+202F)"),
    ],
)
def test_a_no_break_space_in_a_directive_draws_a_warning(capsys, line, name):
    (option,) = read_directives(f"#!/bin/sh\n#SBATCH {line}\n", "job.sh")
    assert line.endswith(option.text)
    problem = "is part of the word, and separates nothing; use a regular space, or quote the value"
    assert capsys.readouterr().err == f"sbatch: warning: job.sh:2: {name} {problem}\n"


@pytest.mark.parametrize("line", ["--time=10\u00a0-J a", "--time\u00a010", "-J a \u00a0--time=10"])
def test_a_directive_that_a_no_break_space_breaks_names_it(line):
    with pytest.raises(CliError) as error:
        read_directives(f"#!/bin/sh\n#SBATCH {line}\n", "job.sh")
    assert "U+00A0" in error.value.problems[0].message


@pytest.mark.parametrize("line", ['-J "a\u00a0b"', "-J a # b\u00a0c", "-J a\\\u00a0b"])
def test_a_no_break_space_may_be_quoted_or_in_a_comment(capsys, line):
    assert len(read_directives(f"#!/bin/sh\n#SBATCH {line}\n", "job.sh")) == 1
    assert capsys.readouterr().err == ""


def test_a_no_break_space_before_a_directive_is_named(capsys):
    assert read_directives("#!/bin/sh\n\u00a0#SBATCH --time=10\n", "job.sh") == []
    problem = "#SBATCH --time=10: ignored, because the line starts with a no-break space (U+00A0)"
    assert capsys.readouterr().err == f"sbatch: warning: job.sh:2: {problem}\n"


def test_a_no_break_space_in_a_listen_address_is_visible():
    with pytest.raises(InvalidListenAddress, match=r'"127.0.0.1:7000\\xa0" is not a valid address'):
        listener("127.0.0.1:7000\u00a0")
