"""Parsing command-line arguments: flags, resource names, addresses, durations and wait conditions."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from rmctl.cli.client.kinds import KINDS, KindName, find_kind
from rmctl.cli.client.targets import jobs, named_targets, nodes, parse_job_reference, targets
from rmctl.cli.client.transport.address import ServerAddress, parse_address
from rmctl.cli.client.waiting import READY, CreatedGoal, DeletedGoal, JsonPathGoal, WaitCondition, parse_goal
from rmctl.cli.errors import CliError, UnknownKind
from rmctl.cli.flags import Flags, split
from rmctl.cli.output.durations import parse_duration
from rmctl.resources.durations import format_age, format_duration
from rmctl.resources.registry import KINDS as REGISTERED


def find(word: str) -> KindName:
    kind = find_kind(word)
    if kind is None:
        raise UnknownKind(word, "")
    return kind


def usage_error(call: Callable[[], object]) -> str:
    with pytest.raises(CliError) as caught:
        call()
    assert caught.value.exit_code == 2
    return caught.value.message


def test_the_clients_built_in_kinds_match_the_registry() -> None:
    registered = {(k.name, k.plural, k.short, k.namespaced, k.order, k.has_agent, k.since) for k in REGISTERED}
    assert set(map(tuple, KINDS)) == registered


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        ("get jobs -o json -p news", (Flags(project="news", output="json", has_p=True), "get", ["jobs"])),
        ("-n news get jobs -ojson", (Flags(project="news", output="json"), "get", ["jobs"])),
        ("--server=unix:/s get --output=wide jobs", (Flags(server="unix:/s", output="wide"), "get", ["jobs"])),
        ("get job -- -h -o json", (Flags(), "get", ["job", "--", "-h", "-o", "json"])),
        ("delete pool a --wait=false", (Flags(), "delete", ["pool", "a", "--no-wait"])),
        ("apply -f x --dry-run --wait=true", (Flags(), "apply", ["-f", "x", "--dry-run=server", "--wait"])),
        ("drain --dry-run server a", (Flags(), "drain", ["--dry-run=server", "a"])),
        ("apply --dry-run client -f x", (Flags(), "apply", ["--dry-run=client", "-f", "x"])),
        ("drain --dry-run node-a", (Flags(), "drain", ["--dry-run=server", "node-a"])),
        ("drain server --dry-run", (Flags(), "drain", ["server", "--dry-run=server"])),
        ("agent --node a --server b:1", (Flags(), "agent", ["--node", "a", "--server", "b:1"])),
        ("get jobs --namespace news", (Flags(project="news"), "get", ["jobs"])),
        ("get jobs --namespace=news", (Flags(project="news"), "get", ["jobs"])),
        ("logs -n 5 a/b", (Flags(), "logs", ["--tail", "5", "a/b"])),
        ("logs -n5 a/b", (Flags(), "logs", ["--tail", "5", "a/b"])),
        ("logs -n news a/b", (Flags(project="news"), "logs", ["a/b"])),
        ("logs -p 5 a/b", (Flags(project="5", has_p=True), "logs", ["a/b"])),
        ("get -n 5 jobs", (Flags(project="5"), "get", ["jobs"])),
        ("--help", (Flags(), None, ["--help"])),
    ],
)
def test_global_flags_are_accepted_in_any_position(args: str, expected: tuple[Flags, str | None, list[str]]) -> None:
    assert split(args.split()) == expected


def test_a_missing_flag_value_is_reported() -> None:
    assert usage_error(lambda: split(["get", "jobs", "-o"])) == "-o requires a value"


@pytest.mark.parametrize(
    ("args", "shown"),
    [
        ("jobs", "jobs"),
        ("po,node", "pools nodes"),
        ("bd ch-1 ch-2", "bundle/ch-1 bundle/ch-2"),
        ("job ch-1/primary/encode", "job/ch-1/primary/encode"),
        ("jb ch-1.backup.encode", "job/ch-1/backup/encode"),
        ("job/ch-1/primary/encode", "job/ch-1/primary/encode"),
        ("pool/a node/b", "pool/a node/b"),
        ("Bundle ch-1", "bundle/ch-1"),
    ],
)
def test_kind_name_and_kind_slash_name_are_the_same(args: str, shown: str) -> None:
    assert " ".join(map(str, targets(args.split(), find))) == shown


@pytest.mark.req("B30", "B33", "B34", "B35", "B36", "B29", "B32")
@pytest.mark.parametrize(
    ("name", "problem"),
    [
        (
            "../../etc/passwd",
            "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit",
        ),
        ("a%2fb", "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit"),
        (".", "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit"),
        ("..", "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit"),
        ("x' OR 1=1 --", "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit"),
        ("ａｂｃ", "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit"),
        ("a\0b", "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit"),
        ("-h", "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit"),
        ("a" * 64, "must be at most 63 characters"),
    ],
)
def test_an_invalid_name_is_rejected_before_it_reaches_a_url(name: str, problem: str) -> None:
    assert usage_error(lambda: targets(["pool", name], find)) == f'pool name "{name}": {problem}'


@pytest.mark.parametrize("name", ["ch-1/standby/encode", "ch-1", "ch-1.encode", "a/b/c/d"])
def test_a_job_name_requires_a_bundle_and_a_valid_role(name: str) -> None:
    expected = f'job name "{name}": expected BUNDLE/JOB or BUNDLE/ROLE/JOB, where ROLE is primary or backup'
    assert usage_error(lambda: targets(["job", name], find)) == expected


@pytest.mark.parametrize(
    "args",
    [
        ["ch-1/encode"],
        ["ch-1/primary/encode"],
        ["ch-1.primary.encode"],
        ["job", "ch-1/encode"],
        ["job/ch-1/encode"],
        ["jobs", "ch-1.primary.encode"],
    ],
)
def test_a_job_reference_may_omit_the_kind_and_the_primary_role(args: list[str]) -> None:
    assert [str(target) for target in targets(args, find)] == ["job/ch-1/primary/encode"]
    assert [str(target) for target in jobs(args)] == ["job/ch-1/primary/encode"]


def test_a_misspelled_kind_is_not_treated_as_a_bundle_name() -> None:
    def unknown(word: str) -> KindName:
        raise UnknownKind(word.partition("/")[0], "bundle")

    assert usage_error(lambda: targets(["bundel/encode"], unknown)) == 'unknown kind "bundel" (did you mean bundle?)'


def test_a_missing_or_ambiguous_name_is_reported() -> None:
    assert usage_error(lambda: named_targets(["jobs"], find)) == "job: a name is required, as KIND NAME or KIND/NAME"
    assert usage_error(lambda: named_targets(["job", "job/a/primary/b"], find)).endswith(
        "use either KIND NAME or KIND/NAME, not both"
    )


@pytest.mark.parametrize(
    ("word", "role", "parts"),
    [
        ("a/primary/b", None, ("a", "primary", "b")),
        ("job/a/backup/b", None, ("a", "backup", "b")),
        ("a.backup.b", None, ("a", "backup", "b")),
        ("a/b", None, ("a", "primary", "b")),
        ("a/b", "backup", ("a", "backup", "b")),
        ("a", None, ("a", "primary", "")),
        ("job/primary/b", None, ("job", "primary", "b")),
    ],
)
def test_logs_accepts_abbreviated_job_names(word: str, role: str | None, parts: tuple[str, str, str]) -> None:
    assert tuple(parse_job_reference(word, role)) == parts


def test_the_kind_is_optional_for_start_and_cordon() -> None:
    assert [str(target) for target in jobs(["a/primary/b", "job/a/backup/b"])] == ["job/a/primary/b", "job/a/backup/b"]
    assert [str(target) for target in jobs(["job", "job/primary/b"])] == ["job/job/primary/b"]
    assert [str(target) for target in nodes(["node", "a", "node/b"])] == ["node/a", "node/b"]


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("unix:/run/a.sock", ServerAddress("unix", "/run/a.sock")),
        ("unix:///run/a.sock", ServerAddress("unix", "/run/a.sock")),
        ("unix:a.sock", ServerAddress("unix", "a.sock")),
        ("/run/a.sock", ServerAddress("unix", "/run/a.sock")),
        ("127.0.0.1:80", ServerAddress("http", "127.0.0.1", 80)),
        ("fleet.example:443", ServerAddress("https", "fleet.example", 443)),
        ("http://[::1]:8080", ServerAddress("http", "[::1]", 8080)),
    ],
)
def test_an_address_determines_the_scheme(text: str, address: ServerAddress) -> None:
    assert parse_address(text) == address


@pytest.mark.req("B87", "B88")
@pytest.mark.parametrize("text", ["host:99999", "host:0", ":", "http://x", "ftp://a:1", "a b:1", "unix:", "host"])
def test_an_invalid_address_is_a_usage_error(text: str) -> None:
    expected = f'"{text}" is not a valid address: expected unix:PATH, HOST:PORT, http://HOST:PORT or https://HOST:PORT'
    assert usage_error(lambda: parse_address(text)) == expected


@pytest.mark.req("B87")
def test_a_socket_path_is_limited_to_107_bytes() -> None:
    assert usage_error(lambda: parse_address("unix:///" + "a" * 119)) == "socket path is 120 bytes; the limit is 107"


@pytest.mark.parametrize(
    ("text", "length"), [("90s", 90), ("10m", 600), ("1h30m", 5400), ("0.5s", 0.5), ("500ms", 0.5)]
)
def test_durations_have_units(text: str, length: float) -> None:
    assert parse_duration(text, "--timeout") == length


@pytest.mark.req("B86")
@pytest.mark.parametrize("text", ["-1", "0", "0s", "abc", "1e9", "5", "", "10 m", "400d", "1h30"])
def test_an_invalid_duration_is_a_usage_error(text: str) -> None:
    assert usage_error(lambda: parse_duration(text, "--ttl")).startswith(
        f'--ttl "{text}": expected a positive duration'
    )


def test_ages_and_durations_are_formatted_compactly() -> None:
    assert [format_age(n) for n in (-1, 0, 59.9, 60, 3599, 86399, 86400 * 12)] == [
        "0s",
        "0s",
        "59s",
        "1m",
        "59m",
        "23h",
        "12d",
    ]
    lengths = (2.5, 3, 36.4, 60, 364, 11520, 86400 * 2)
    assert [format_duration(n) for n in lengths] == ["2.5s", "3s", "36s", "1m", "6m04s", "3h12m", "2d"]


@pytest.mark.parametrize(
    ("text", "goal"),
    [
        ("Ready", READY),
        ("ready", READY),
        ("create", CreatedGoal()),
        ("delete", DeletedGoal()),
        ("condition=Stalled", WaitCondition("Stalled")),
        ("condition=Available=false", WaitCondition("Available", "False")),
        ("jsonpath={.status.phase}=running", JsonPathGoal("{.status.phase}", "running")),
        ("jsonpath=.status.pid", JsonPathGoal(".status.pid")),
        ("jsonpath={.a[?(@.b=='c')].d}=e=f", JsonPathGoal("{.a[?(@.b=='c')].d}", "e=f")),
    ],
)
def test_wait_conditions_are_parsed_as_in_kubectl(text: str, goal: object) -> None:
    assert parse_goal(text) == goal


@pytest.mark.parametrize("text", ["", "Running", "condition=", "condition=Ready=maybe", "jsonpath=", "jsonpath={.a"])
def test_an_invalid_wait_condition_is_a_usage_error(text: str) -> None:
    assert usage_error(lambda: parse_goal(text))


def test_a_numbered_bundle_is_not_treated_as_a_misspelled_kind() -> None:
    def unknown(word: str) -> KindName:
        raise UnknownKind(word, "job")

    assert [target.name for target in targets(["job-1/run"], unknown)] == ["job-1.primary.run"]
