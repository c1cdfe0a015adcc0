"""`rmctl logs` reports missing output and omitted attempts on stderr."""

from __future__ import annotations

from tests.support.cli_runs import CliResult, Rmctl
from tests.support.fake_api import FakeApi, Request, Response

LOG = "GET jobs/hello.primary.web/log"


def missing(amount: str) -> str:
    remedy = "raise the job's log.keepMiB or the agent's --log-space, which all jobs on a node share"
    why = f"because the node discarded it; to retain more, {remedy}"
    return f"rmctl: warning: {amount} output is missing here {why}\n"


def test_output_lost_to_rotation_is_reported_in_one_line(api: FakeApi, rmctl: Rmctl) -> None:
    api.on(LOG, lambda request: Response(f"{request.query['gapMark']} 3145728\nseven\n"))
    assert rmctl("logs", "hello/web", "--all") == CliResult(0, "seven\n", missing("3.0 MiB of"))


def test_follow_reports_gaps_and_prints_only_complete_lines(api: FakeApi, rmctl: Rmctl) -> None:
    def reply(request: Request) -> Response:
        return Response(f"one\ntw{request.query['gapMark']} 2048\nseven\n{request.query['gapMark']} 0\nnine\n")

    api.on(LOG, reply)
    result = rmctl("logs", "hello/web", "-f")
    assert (result.code, result.out) == (0, "one\nseven\nnine\n")
    assert result.err == missing("2.0 KiB of") + missing("some")


def test_since_reports_that_earlier_attempts_are_omitted(api: FakeApi, rmctl: Rmctl) -> None:
    api.on(LOG, Response("new\n", headers={"Rmctl-Log-Attempt": "3", "Rmctl-Log-Earlier": "true"}))
    line = "showing only attempt 3; use --all to include earlier attempts\n"
    assert rmctl("logs", "hello/web", "--since", "1d") == CliResult(0, "new\n", line)


def test_multibyte_characters_and_gap_markers_survive_chunk_boundaries(api: FakeApi, rmctl: Rmctl) -> None:
    lines = "€" * 500_000 + "\n" + "größe\n" * 100_000
    api.on(LOG, lambda request: Response(f"{lines}{request.query['gapMark']} 2048\n{lines}no newline"))
    result = rmctl("logs", "hello/web", "--all")
    assert (result.out == f"{lines}{lines}no newline", result.err) == (True, missing("2.0 KiB of"))
