"""Masking secrets in job output, by value or by digest."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote, quote_plus

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rmctl.agent.logs.masking import EMPTY_MASK, MASK, Digest, Mask, digest_of, load_key, restore, save_digests

KEY = b"k" * 32


def in_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def by_digests(*values: str) -> Mask:
    return Mask(digests=[Digest(len(value), digest_of(value.encode(), KEY)) for value in values], key=KEY)


@pytest.mark.req("S19")
@pytest.mark.parametrize("mask", [Mask(["sesame-open"]), by_digests("sesame-open")], ids=["values", "digests"])
@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (b"the word is sesame-open, say it", b"the word is ***, say it"),
        (b"sesame-opensesame-open", b"******"),
        (b"sesame and open", b"sesame and open"),
        (b"", b""),
        (b"\xff\xfe sesame-open \x00", b"\xff\xfe *** \x00"),
    ],
)
def test_a_secret_is_masked_at_any_position(mask: Mask, text: bytes, shown: bytes) -> None:
    assert mask.apply(text) == shown


@pytest.mark.req("S19")
def test_short_secrets_are_not_masked() -> None:
    assert Mask(["ok", "12345"]).apply(b"all is ok, 12345 times") == b"all is ok, 12345 times"
    assert EMPTY_MASK.longest == 0


def test_each_line_of_a_multiline_secret_is_masked_separately() -> None:
    key = "-----BEGIN-----\nabcdefgh\nij\n-----END-----"
    assert Mask([key]).apply(b"> abcdefgh\n> ij\n") == b"> ***\n> ij\n"


def test_the_longest_secret_is_matched_first() -> None:
    assert Mask(["secret", "secret-and-more"]).apply(b"secret-and-more secret") == b"*** ***"


def test_a_trailing_partial_secret_is_withheld() -> None:
    mask = Mask(["sesame-open"])
    assert (mask.apply(b"word: sesame-op"), mask.apply(b"word: se")) == (b"word: ", b"word: se")
    assert mask.apply(b"word: sesame-open\n") == b"word: ***\n"


@given(st.lists(st.text("abc", min_size=6, max_size=9), max_size=3), st.text("abc", max_size=60))
def test_no_secret_remains_and_masking_by_digest_matches_masking_by_value(values: list[str], text: str) -> None:
    data = text.encode()
    shown = Mask(values).apply(data)
    assert not any(value.encode() in shown for value in values)
    if len(values) == 1:
        masked = by_digests(*values).apply(data)
        assert masked[: len(shown)] == shown
        assert values[0].encode() not in masked


def test_the_persisted_mask_does_not_contain_the_secret(tmp_path: Path) -> None:
    key = load_key(tmp_path)
    assert load_key(tmp_path) == key
    directory = tmp_path / "instance"
    directory.mkdir()
    save_digests(directory, {"TOKEN": "sesame-open", "PIN": "12"}, key)
    written = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"sesame" not in written
    assert restore(directory, key).apply(b"sesame-open") == MASK
    assert restore(directory, b"another key" * 3).apply(b"sesame-open") == b"sesame-open"
    assert restore(tmp_path, key) is EMPTY_MASK


@pytest.mark.req("S19")
@pytest.mark.parametrize("spell", [str, quote, quote_plus, lambda text: json.dumps(text)[1:-1], in_base64])
def test_encoded_forms_are_masked_also_after_a_restart(tmp_path: Path, spell: Callable[[str], str]) -> None:
    value = 'p@ss/w0rd "&\\ch'
    save_digests(tmp_path, {"PASSWORD": value}, KEY)
    line = f"db://ana:{spell(value)}@host\n".encode()
    assert Mask([value]).apply(line) == restore(tmp_path, KEY).apply(line) == b"db://ana:***@host\n"


def test_digests_of_an_earlier_release_are_restored(tmp_path: Path) -> None:
    record = {"names": ["TOKEN"], "digests": [[11, digest_of(b"sesame open", KEY)]]}
    (tmp_path / "masks.json").write_text(json.dumps(record))
    assert restore(tmp_path, KEY).apply(b"say sesame open") == b"say ***"
