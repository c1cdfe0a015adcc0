"""Query parameters."""

from __future__ import annotations

import pytest

from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions, continue_token, flag, listing, number, write_options


def test_write_options_have_defaults() -> None:
    assert write_options({}, "kubectl/v1.32") == WriteOptions("kubectl")
    assert write_options({"fieldManager": "ci", "force": "true", "dryRun": "All", "fieldValidation": "Warn"}, "") == (
        WriteOptions("ci", force=True, dry_run=True, validation="Warn")
    )


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ({"dryRun": "Some"}, 'dryRun: expected All, got "Some"'),
        ({"fieldValidation": "Lax"}, 'fieldValidation: "Lax" is not one of Strict, Warn, Ignore'),
        ({"fieldManager": "a\nb"}, "fieldManager: expected 1 to 128 printable characters"),
        ({"force": "maybe"}, 'force: expected true or false, got "maybe"'),
    ],
)
def test_an_invalid_write_option_is_rejected(query: dict[str, str], message: str) -> None:
    with pytest.raises(Problem) as raised:
        write_options(query, "")
    assert (raised.value.code, raised.value.message) == (400, message)


def test_a_continue_token_is_valid_for_its_own_list_only() -> None:
    query = {"labelSelector": "a=b", "limit": "2"}
    first = listing(query, "pools/")
    token = continue_token(first, "", "pool-b", 7)
    following = listing({**query, "continue": token}, "pools/")
    assert (following.after, following.revision, following.limit) == (("", "pool-b"), 7, 2)
    for other, scope in ((query, "nodes/"), ({"labelSelector": "a=c"}, "pools/")):
        with pytest.raises(Problem, match="continue: the token is not valid for this query"):
            listing({**other, "continue": token}, scope)


@pytest.mark.parametrize("token", ["garbage", "AAAA", "e30", "bnVsbA"])
def test_a_malformed_continue_token_is_rejected(token: str) -> None:
    with pytest.raises(Problem, match="continue: the token is not valid for this query"):
        listing({"continue": token}, "pools/")


def test_numbers_and_flags_may_be_absent() -> None:
    assert (number({}, "limit"), number({"limit": "7"}, "limit"), flag({}, "watch")) == (None, 7, False)
    with pytest.raises(Problem, match="limit"):
        number({"limit": "-1"}, "limit")
