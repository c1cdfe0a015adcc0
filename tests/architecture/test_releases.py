"""The version changes whenever the database schema or the agent protocol does."""

from __future__ import annotations

import hashlib
from itertools import pairwise

import pytest

from rmctl.api.proto import agent_pb2
from rmctl.resources.version import VERSION, is_older
from rmctl.store.db.schema import Schema
from tests.architecture.release_table import RELEASES, Release


def required_change(last: Release, current: Release) -> str:
    """Return the change needed to bring the last row of RELEASES up to date, or an empty string if it is current."""
    if current == last._replace(commit=""):
        return ""
    row = f'Release("{current.version}", "{current.schema}", "{current.protocol}")'
    if not last.commit:
        return f"{last.version} is not released yet: replace the last row of RELEASES with {row}"
    if is_older(last.version, current.version):
        return f"append {row} to RELEASES"
    changed = " and the ".join(part for part in ("schema", "protocol") if getattr(current, part) != getattr(last, part))
    return f"the {changed or 'version'} changed since {last.version}: raise VERSION in resources/version.py"


def test_the_last_release_in_the_table_describes_this_code() -> None:
    protocol = hashlib.sha256(agent_pb2.DESCRIPTOR.serialized_pb).hexdigest()[:12]
    advice = required_change(RELEASES[-1], Release(VERSION, Schema().head, protocol))
    assert not advice, advice


def test_versions_increase_and_only_the_last_is_unreleased() -> None:
    """The first two releases share a version."""
    assert all(is_older(earlier.version, later.version) for earlier, later in pairwise(RELEASES[1:]))
    assert all(release.commit for release in RELEASES[:-1])


@pytest.mark.parametrize(
    ("current", "advice"),
    [
        (Release("0.9.0", "0020", "abc"), ""),
        (Release("0.9.0", "0021", "abc"), "the schema changed since 0.9.0: raise VERSION in resources/version.py"),
        (Release("0.9.0", "0020", "def"), "the protocol changed since 0.9.0: raise VERSION in resources/version.py"),
        (Release("0.10.0", "0021", "abc"), 'append Release("0.10.0", "0021", "abc") to RELEASES'),
    ],
)
def test_a_change_after_a_release_needs_a_new_version(current: Release, advice: str) -> None:
    assert required_change(Release("0.9.0", "0020", "abc", commit="1234567"), current) == advice
