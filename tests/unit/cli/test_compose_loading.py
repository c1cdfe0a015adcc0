"""The compose loader's locations, variable tracking, messages and limits."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

import pytest

from rmctl.cli.compose.conversion import convert, load_findings
from rmctl.cli.compose.loader import load, load_name
from rmctl.cli.compose.nodes import Node, Part, Scalar, Variable, VariableOrigin, entries_of, find, items_of, plain
from rmctl.cli.compose.project import Project
from rmctl.cli.manifests.compose import read_project_file
from tests.compose.cases import DIRECTORY, Case
from tests.fuzz.targets import TARGETS

APP = "services:\n  app:\n    image: app\n"
TOO_LARGE = "the project expands to more than {}; check its aliases, variables and port ranges"


def project(text: str) -> Project:
    loaded = Case.parse(text).load()
    assert loaded.project is not None, loaded.findings
    return loaded.project


def app(text: str, *keys: str) -> Node:
    node = find(project(text).document, "services", "app", *keys)
    assert node is not None
    return node


def findings(case: str | Case) -> list[str]:
    loaded = (Case.parse(case) if isinstance(case, str) else case).load()
    assert (loaded.project is None) == any(finding.is_error for finding in loaded.findings)
    return [str(finding) for finding in loaded.findings]


def parts(node: Node | None) -> tuple[Part, ...]:
    assert isinstance(node, Scalar)
    return node.parts


def test_values_keep_their_lines_through_anchors_extends_and_overrides() -> None:
    service = app(
        """\
x-shared: &shared
  user: nobody
services:
  app:
    <<: *shared
    extends: {file: common/base.yaml, service: base}
    env_file: app.env
    ports:
      - 81:81
--- common/base.yaml
services:
  base:
    image: app
    ports:
      - 80:80
--- override.yaml
services:
  app:
    environment:
      - B=1
    ports: [82:82]
--- app.env
FIRST="two
lines"
A=1
"""
    )
    nodes = [service, find(service, "user"), find(service, "image"), *items_of(find(service, "ports"))]
    nodes += [find(service, "environment", name) for name in "AB"]
    assert [str(node.location) for node in nodes if node] == [
        *("compose.yaml:4", "compose.yaml:2", "common/base.yaml:3"),
        *("common/base.yaml:5", "compose.yaml:9", "override.yaml:5"),
        *("app.env:3", "override.yaml:4"),
    ]


def test_the_words_of_a_command_name_the_variables_in_them() -> None:
    text = APP + """    command: run --db "$URL" ${MODE:-fast}\n--- .env\nURL=db://u:$PW@db\n--- shell\nPW=a b\n"""
    url, password = Variable("URL", VariableOrigin.ENV_FILE), Variable("PW", VariableOrigin.SHELL)
    assert [parts(word) for word in items_of(app(text, "command"))] == [
        (Part("run"),),
        (Part("--db"),),
        (Part("db://u:", (url,)), Part("a b", (url, password)), Part("@db", (url,))),
        (Part("fast", (Variable("MODE", VariableOrigin.DEFAULT),)),),
    ]


def test_inherited_and_env_file_variables_name_their_origin() -> None:
    text = APP + "    env_file: a.env\n    environment: [B, C=c$B]\n--- a.env\nA=a\n--- shell\nB=b\n"
    inherited = Part("b", (Variable("B", VariableOrigin.SHELL),))
    assert {name: parts(value) for name, value in entries_of(app(text, "environment")).items()} == {
        "A": (Part("a", (Variable("A", VariableOrigin.ENV_FILE),)),),
        "B": (inherited,),
        "C": (Part("c"), inherited),
    }


def test_skipped_services_and_all_env_files_are_listed() -> None:
    loaded = project(
        APP
        + """\
    env_file: [a.env, {path: missing.env, required: false}]
  debug: {image: debug, profiles: [tools], env_file: b.env}
--- .env
--- a.env
--- b.env
"""
    )
    assert loaded.env_files == tuple(DIRECTORY / name for name in (".env", "a.env", "b.env"))
    assert [(s.name, s.profiles, s.location.line) for s in loaded.skipped] == [("debug", ("tools",), 5)]


def test_unknown_keys_and_relative_paths_are_retained() -> None:
    service = plain(app(APP + "    imgae: {a: [1]}\n    volumes: [./a/../b:/a, ../c:/b, ~/d:/c]\n"))
    assert (service["imgae"], [mount["source"] for mount in service["volumes"]]) == ({"a": [1]}, ["./b", "../c", "~/d"])


@pytest.mark.parametrize(
    ("text", "key", "expected"),
    [
        ("    environment: {DATE: 2024-02-01}\n", "environment", {"DATE": "2024-02-01"}),
        (
            "    environment: [A=1, B=2]\n--- override.yaml\nservices: {app: {environment: {A: !reset null}}}\n",
            "environment",
            {"B": "2"},
        ),
        ("    volumes: [v:/data]\nvolumes: {v: }\n", "volumes", [{"type": "volume", "source": "v", "target": "/data"}]),
    ],
    ids=["a date is not reformatted", "reset applies to list syntax", "one letter is not a drive"],
)
def test_deliberate_differences_from_compose(text: str, key: str, expected: object) -> None:
    assert plain(app(APP + text, key)) == expected


def test_a_secret_needs_its_variable_only_if_a_container_uses_it() -> None:
    secrets = "secrets: {token: {environment: TOKEN}}\n"
    assert findings(APP + "    build: {secrets: [token]}\n" + secrets) == []
    assert findings(APP + "    secrets: [token]\n" + secrets) == [
        'compose.yaml:5: secrets.token.environment: variable "TOKEN" is not set; set it in .env or the shell'
    ]


def test_rejected_keys_are_reported_together_with_invalid_values() -> None:
    loaded = Case.parse(APP + "    usr: a\n    init: maybe\n    privileged: true\n    tty: true\n").load()
    assert [finding.path[-1] for finding in load_findings(loaded)] == ["usr", "init", "privileged"]


def test_an_empty_network_mode_keeps_the_aliases() -> None:
    conversion = convert(project(APP + "    network_mode: ${MODE:-}\n    container_name: front\n"))
    assert conversion.document["spec"]["jobs"][0]["container"] == {"aliases": ["front"]}


def test_all_errors_are_reported_together_and_once() -> None:
    assert findings(
        """\
x-shared: &shared
  init: maybe
services:
  app:
    <<: *shared
    image: ${IMAGE:?choose one}
    ports: [80:http, "${PORT}:80"]
    volumes: ['C:\\data:/data', "data:/data"]
  db:
    <<: *shared
    environment:
      PASSWORD: !secret
    command: migrate && serve
    depends_on: [cache]
--- .env
A=1
B 2
"""
    ) == [
        ".env:2: expected NAME=VALUE, with only letters, digits, _, . and - in the name",
        'compose.yaml:2: services.app.init: expected true or false, got "maybe"',
        (
            'compose.yaml:6: services.app.image: required variable "IMAGE" has no value (choose one); '
            "set it in .env or the shell"
        ),
        'compose.yaml:7: services.app.ports: variable "PORT" is not set; using an empty string',
        'compose.yaml:7: services.app.ports: expected [[IP:]HOST_PORT:]CONTAINER_PORT[/PROTOCOL], got "80:http"',
        (
            'compose.yaml:8: services.app.volumes: "C:\\data:/data" has a Windows path; '
            "use a relative path with forward slashes"
        ),
        (
            'compose.yaml:8: services.app.volumes: volume "data" is not defined; add it to the top-level "volumes", '
            "or start a path with ./"
        ),
        (
            'compose.yaml:12: services.db.environment.PASSWORD: unknown tag "!secret"; use !reset or !override, '
            "or quote the value"
        ),
        (
            "compose.yaml:13: services.db.command: no shell runs this command, "
            "so it ends at the first ;, &, |, < or >; use sh -c '...'"
        ),
        'compose.yaml:14: services.db.depends_on: service "cache" not found',
    ]


@pytest.mark.parametrize(
    "text",
    [
        *(f"    {key}: $V\n" for key in ("init", "cpus", "scale", "shm_size", "stop_grace_period", "env_file")),
        *(f"    {key}: [$V]\n" for key in ("ports", "depends_on", "networks", "links", "secrets", "extra_hosts")),
        *(f'    volumes: ["{mount}"]\n' for mount in ("$V:/a", "/a:/a:$V", "$V::")),
        "    extends: $V\n",
        '    ports: ["$V:1:1"]\n',
        '    hostname: "${UNSET:?$V}"\n',
        '    environment: ["$V =1"]\n',
        "    healthcheck: {test: [$V]}\n",
        "    env_file: a.env\n--- a.env\nA=x$hunter2\nB=${hunter2\nC=${hunter2:?hunter2}\nhunter2!\nD='hunter2\n",
    ],
)
def test_no_message_quotes_a_value_from_an_env_file(text: str) -> None:
    messages = findings(APP + text + "--- .env\nV=hunter2\n")
    assert messages
    assert "hunter2" not in " ".join(messages)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"compose.yaml": b"a:\n\tb: 1\n"}, "compose.yaml:2: tabs are not allowed here: indent YAML with spaces"),
        ({"compose.yaml": b"a: 1\nb: \xe9\n"}, "compose.yaml:2: the line is not UTF-8 text; save the file as UTF-8"),
        ({"compose.yaml": APP.encode("utf-16-le")}, "compose.yaml: the file is not UTF-8 text; save it as UTF-8"),
        (
            {"compose.yaml": APP.encode(), ".env": "A=1".encode("utf-16")},
            ".env: the file is not UTF-8 text; save it as UTF-8",
        ),
        ({"compose.yaml": b"PASSWORD=a\n"}, 'compose.yaml: expected a mapping with the key "services"'),
        (
            {"compose.yaml": b"a: *b\n"},
            'compose.yaml:1: anchor "b" not found; define it earlier in this file, or quote the value',
        ),
        (
            {"compose.yaml": APP.encode(), ".env": b"# caf\xe9\nA=caf\xe9\n"},
            ".env:2: A: the value is not UTF-8 text; save the file as UTF-8",
        ),
        (
            {"compose.yaml": APP.encode(), ".env": b'PASSWORD="pass"word\n'},
            '.env:1: PASSWORD: the value ends at its second "; escape a quote with a backslash',
        ),
        (
            {"compose.yaml": APP.encode(), ".env": b"PASSWORD=pa$sword\n"},
            (
                ".env:1: PASSWORD: the value refers to a variable that is not set; "
                "to keep a literal $, put the value in single quotes"
            ),
        ),
    ],
)
def test_a_badly_saved_file_gets_a_message_with_the_cause(files: dict[str, bytes], expected: str) -> None:
    assert findings(Case(files)) == [expected]


def repeated(line: str, count: int) -> str:
    return "".join(line.replace("THIS", str(index + 1)).replace("LAST", str(index)) for index in range(count))


BOMBS = {
    "aliases": ("a0: &a0 [a]\n" + repeated("aTHIS: &aTHIS [*aLAST, *aLAST]\n", 50), TOO_LARGE.format("500000 values")),
    "aliases of a long string": (
        f"a0: &a0 {'a' * 10_000}\n" + repeated("aTHIS: &aTHIS [*aLAST, *aLAST]\n", 12),
        TOO_LARGE.format("16000000 characters"),
    ),
    "variables": (
        APP + "--- .env\nA0=aaaa\n" + repeated("ATHIS=$ALAST$ALAST\n", 50),
        TOO_LARGE.format("16000000 characters"),
    ),
    "port ranges": (APP + "    ports: [1-16000, 16001-32000]\n", TOO_LARGE.format("500000 values")),
    "recursive alias": ("a: &a [*a]\n", 'anchor "a" contains itself'),
    "nesting": ("- " * 100_000, "nested more than 64 levels deep"),
    "nesting by aliases": ("a0: &a0 a\n" + repeated("aTHIS: &aTHIS [*aLAST]\n", 99), "nested more than 64 levels deep"),
    "nested references": (f"a: {'${A:-' * 1000}{'}' * 1000}\n", "references are nested more than 32 levels deep"),
    "extends cycle": (
        "services: {a: {extends: b}, b: {extends: a}}\n",
        "services extend each other in a cycle: a -> b -> a",
    ),
    "extends chain": (
        "services:\n" + repeated("  sLAST: {extends: sTHIS}\n", 70) + "  s70: {image: a}\n",
        "more than 64 services extend each other",
    ),
    "file size": ("#" * 2**20 + "\n", "the file is larger than 1 MiB"),
}


@pytest.mark.parametrize("name", BOMBS)
def test_unbounded_input_is_rejected(name: str) -> None:
    text, message = BOMBS[name]
    assert [finding.message for finding in Case.parse(text).load().findings] == [message]


def test_parsing_stops_at_the_limit_for_written_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rmctl.cli.compose.yaml_nodes.MAX_WRITTEN_VALUES", 50)
    assert findings(APP + f"x-a: [{'1,' * 100_000}") == ["compose.yaml:4: more than 50 values"]


def test_the_number_and_length_of_messages_are_limited() -> None:
    assert findings(APP + "--- .env\n" + "?\n" * 5000)[1000:] == [".env:1001: stopped after 1000 errors and warnings"]
    assert findings(APP + f"    init: {'a' * 5000}\n") == [
        f'compose.yaml:4: services.app.init: expected true or false, got "{"a" * 200}..."'
    ]


@pytest.mark.parametrize("name", ["interpolation", "env-file"])
def test_random_input_passes_the_fuzz_target(name: str) -> None:
    random, target = Random(1), TARGETS[name]
    for _ in range(1500):
        target.check(b"".join(random.choices(target.tokens, k=random.randrange(12))))


def test_the_name_is_found_even_if_the_services_are_invalid(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text("name: ${NAME}\nservices: {app: {image: '${IMAGE:?}', env_file: none}}\n")
    assert load_name([Path("compose.yaml")], environment={"NAME": "Shop"}, read=read_project_file, cwd=tmp_path) == (
        "shop",
        (),
    )


def test_a_directory_named_dot_env_is_ignored_and_a_fifo_does_not_block(tmp_path: Path) -> None:
    (tmp_path / ".env").mkdir()
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "compose.yaml").write_text(APP + "    env_file: pipe\n")
    loaded = load([Path("compose.yaml")], environment={}, read=read_project_file, cwd=tmp_path, name="shop")
    assert [str(finding).partition('"./pipe": ')[0] for finding in loaded.findings] == [
        "compose.yaml:4: services.app.env_file: cannot read "
    ]


def test_an_override_replaces_the_tmpfs_mount_at_the_same_path() -> None:
    override = "--- override.yaml\nservices:\n  app:\n    tmpfs: ['/t:size=2m', /v]\n"
    assert plain(app(f"{APP}    tmpfs: ['/t:size=1m', /u]\n{override}", "tmpfs")) == ["/t:size=2m", "/u", "/v"]
