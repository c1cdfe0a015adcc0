"""The output that the server has stored, which it serves if no agent can."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import LogTail
from rmctl.store import nodes, resources
from tests.support.builders import a_job_spec
from tests.support.http_serving import API, ApiServer, serving


@pytest.fixture(scope="module")
def served() -> Iterator[ApiServer]:
    with serving() as running:
        yield running


def a_job(served: ApiServer, name: str) -> tuple[str, str]:
    """Create a job, and return its uid and log path."""
    ref = Ref("job", f"b.primary.{name}", "default")
    return served.store.write(lambda tx: resources.create(tx, ref, a_job_spec(name))).uid, f"{API}/jobs/{ref.name}/log"


@pytest.mark.parametrize(("since", "text", "untimed"), [(2000.0, "", False), (500.0, "one\ntwo\n", True)])
def test_stored_output_is_omitted_if_older_than_since_or_else_marked_untimed(
    served: ApiServer, since: float, text: str, untimed: bool
) -> None:
    uid, log = a_job(served, f"since-{since:g}")
    served.store.write(lambda tx: nodes.put_log_tail(tx, LogTail(uid, "i1", 1, b"one\ntwo\n", False, 1000.0)))
    response = served.client.get(log, params={"sinceTime": rfc3339(since)})
    assert (response.text, "Rmctl-Log-Untimed" in response.headers) == (text, untimed)


def test_a_follower_gets_a_gap_marker_before_truncated_stored_output(served: ApiServer) -> None:
    uid, log = a_job(served, "followed")
    with served.client.stream("GET", log, params={"follow": "1", "untilEnd": "1", "gapMark": "GAP"}) as response:
        served.store.write(lambda tx: nodes.put_log_tail(tx, LogTail(uid, "i1", 1, b"nine\n", True, 1000.0)))
        served.store.write(
            lambda tx: resources.replace_status(tx, resources.by_uid(tx, uid), JobStatus(phase="completed"))
        )
        assert response.read() == b"GAP 0\nnine\n"


NUMBERS = b"".join(b"%d\n" % number for number in range(1000))


@pytest.mark.parametrize(
    ("name", "later", "expected"),
    [
        ("longer", LogTail("", "i1", 1, NUMBERS + b"new\n", False, 2000.0), "new\n"),
        ("shifted", LogTail("", "i1", 1, NUMBERS[500:] + b"new\n", True, 2000.0), "new\n"),
        ("overrun", LogTail("", "i1", 1, b"ld\nnew\n", True, 2000.0), "GAP 0\nnew\n"),
        ("restarted", LogTail("", "i2", 2, b"new\n", False, 2000.0), "new\n"),
    ],
)
def test_stored_output_resumes_at_a_cursor(served: ApiServer, name: str, later: LogTail, expected: str) -> None:
    uid, log = a_job(served, name)
    served.store.write(lambda tx: nodes.put_log_tail(tx, LogTail(uid, "i1", 1, NUMBERS, False, 1000.0)))
    served.store.write(lambda tx: resources.replace_status(tx, resources.by_uid(tx, uid), JobStatus(phase="completed")))
    query = {"follow": "1", "untilEnd": "1", "gapMark": "GAP", "cursorMark": "AT"}
    cursor = re.findall(r"AT (.*)\n", served.client.get(log, params=query).text)[-2]
    served.store.write(lambda tx: nodes.put_log_tail(tx, replace(later, uid=uid)))
    assert re.sub(r"AT .*\n", "", served.client.get(log, params=query | {"cursor": cursor}).text) == expected


@pytest.mark.parametrize(("name", "cursor", "code"), [("a", '["another-uid"]', 404), ("b", "[1]", 400), ("c", "", 400)])
def test_a_cursor_of_another_job_or_a_malformed_one_is_rejected(
    served: ApiServer, name: str, cursor: str, code: int
) -> None:
    assert served.client.get(a_job(served, name)[1], params={"follow": "1", "cursor": cursor}).status_code == code
