"""A compose project's passwords reach its containers, but neither the bundle nor a finding."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from rmctl.cli.compose.conversion import convert
from rmctl.cli.compose.loader import load
from rmctl.cli.compose.result import Conversion
from rmctl.cli.compose.translation.passwords import is_password_name
from rmctl.cli.manifests.compose import read_project_file
from rmctl.resources.canonical_json import Document
from rmctl.resources.substitution import substitute
from tests.support.compose_conversion import Shop, fields, findings

PASSWORD = "correct-horse"


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    project = Shop(tmp_path)
    project.write(".env", f"DB_PASSWORD={PASSWORD}\nDSN=u:${{DB_PASSWORD}}@db\nLEVEL=debug\nEMPTY=\n")
    return project


def reference(key: str, **options: bool) -> Document:
    return {"secret": "shop-compose", "key": key, **options}


def resolved(conversion: Conversion, words: list[str]) -> list[str]:
    """Substitute the references as the agent does."""
    variables = fields(conversion).get("secretEnv", {})
    values = {f"env.{name}": conversion.secret_values[variable["key"]] for name, variable in variables.items()}
    return [substitute(word, values.__getitem__, escape="${") for word in words]


def test_password_names() -> None:
    passwords = ["DB_PASSWD", "db.pw", "POSTGRES_PWD", "SECRET_KEY_BASE", "apiToken", "SALT", "KEYCLOAK_PASSWORD"]
    others = ["DB_PASSWORD_FILE", "KEY_PATH", "KEYCLOAK_ADMIN", "VALKEY_URL", "SECRETS_VERSION", "PWD", "USER"]
    assert list(filter(is_password_name, passwords + others)) == passwords


def test_variables_are_sorted_by_where_their_values_come_from(shop: Shop) -> None:
    conversion = shop.service(
        "environment: [PLAIN=a, 'FALLBACK=${UNSET:-b}', EMPTY, NO_PASSWORD=, LEVEL, TOKEN=t, DSN, 'URL=db://u:p@db']"
    )
    assert fields(conversion) == {
        "env": {"PLAIN": "a", "FALLBACK": "b", "EMPTY": "", "NO_PASSWORD": ""},
        "secretEnv": {
            "LEVEL": reference("web.LEVEL", mask=False),
            **{name: reference(f"web.{name}") for name in ("TOKEN", "DSN", "URL")},
        },
    }
    assert conversion.secret_values == {
        "web.LEVEL": "debug",
        "web.TOKEN": "t",
        "web.DSN": f"u:{PASSWORD}@db",
        "web.URL": "db://u:p@db",
    }


@pytest.mark.parametrize(
    ("keys", "command"),
    [
        (
            "environment: [DB_PASSWORD]\ncommand: run -p${DB_PASSWORD} ${LEVEL}",
            ["run", "-p${env.DB_PASSWORD}", "debug"],
        ),
        ("command: run ${DSN}", ["run", "u:${env.COMPOSE_DB_PASSWORD}@db"]),
        (f"environment: [PW={PASSWORD}]\ncommand: run -p{PASSWORD}", ["run", "-p${env.PW}"]),
        (f"command: run db://u:{PASSWORD}@db", ["run", "db://u:${env.COMPOSE_PASSWORD}@db"]),
        (f"command: run --requirepass {PASSWORD}", ["run", "--requirepass", "${env.COMPOSE_PASSWORD}"]),
        (
            f"environment: [COMPOSE_PASSWORD=]\ncommand: [sh, -c, 'run --db-password={PASSWORD}; exit']",
            ["sh", "-c", "run --db-password=${env.COMPOSE_PASSWORD_2}; exit"],
        ),
        ("entrypoint: run -p ${DB_PASSWORD} -v\ncommand: now", ["${env.COMPOSE_DB_PASSWORD}", "-v", "now"]),
        ("command: [sh, -c, 'run --password=$$PW --token -v']", ["sh", "-c", "run --password=$PW --token -v"]),
        ("environment: [DB_PASSWORD=password]\ncommand: run native_password", ["run", "native_password"]),
    ],
)
def test_a_password_in_a_command_becomes_a_reference(shop: Shop, keys: str, command: list[str]) -> None:
    conversion = shop.service(keys)
    assert (fields(conversion)["command"], findings(conversion)) == (command, [])
    assert PASSWORD not in repr(conversion)


def test_a_password_in_a_health_check_becomes_a_reference(shop: Shop) -> None:
    conversion = shop.service("healthcheck:\n  test: ping -p${DB_PASSWORD}")
    assert resolved(conversion, fields(conversion)["readiness"]["exec"]) == ["/bin/sh", "-c", f"ping -p{PASSWORD}"]
    assert PASSWORD not in repr(conversion)


@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.sampled_from(["$", "{", "}", "${", "env.A", " ", PASSWORD]), max_size=8))
@example(["$", PASSWORD])
def test_the_container_receives_the_argument_that_compose_would_pass(shop: Shop, pieces: list[str]) -> None:
    word = "".join(pieces)
    written = word.replace("$", "$$").replace(PASSWORD, "${DB_PASSWORD}")
    conversion = shop.service(f"command: [run, {json.dumps(written)}]")
    assert (resolved(conversion, fields(conversion)["command"]), findings(conversion)) == (["run", word], [])
    assert PASSWORD not in repr(conversion)


@pytest.mark.parametrize(
    "keys",
    [
        "user: VALUE",
        "hostname: VALUE",
        "working_dir: /VALUE",
        "entrypoint: VALUE",
        "restart: VALUE",
        "stop_signal: VALUE",
        "container_name: VALUE",
        "cap_add: ['VALUE']",
        "sysctls: ['net.a.b=VALUE']",
        "extra_hosts: ['a:VALUE']",
        "volumes: ['./VALUE:/a']",
        "volumes: ['/a:/VALUE']",
        "tmpfs: /VALUE",
        "unknown: VALUE",
        "environment: ['VALUE']",
        "environment: ['A_VALUE=1']",
        "sysctls: ['VALUE=1']",
        "extra_hosts: ['VALUE:10.0.0.1']",
    ],
)
def test_a_password_in_any_other_field_is_an_error_that_does_not_show_it(shop: Shop, keys: str) -> None:
    conversion = shop.service(keys.replace("VALUE", "${DB_PASSWORD}"))
    assert [(finding.is_error, finding.location.line) for finding in conversion.findings] == [(True, 4)]
    assert PASSWORD not in repr(conversion)


def test_a_password_is_not_shown_as_a_project_name_or_profile(shop: Shop) -> None:
    shop.write("compose.yaml", "name: ${DB_PASSWORD}\nservices: {web: {image: app}}")
    loaded = load([Path("compose.yaml")], environment={}, read=read_project_file, cwd=shop.directory)
    assert [text.partition(" looks")[0] for text in findings(convert(loaded.project))] == [
        "error 1 name: ${DB_PASSWORD}"
    ]
    conversion = shop.service("", "  db: {image: app, profiles: ['${DB_PASSWORD}']}")
    assert findings(conversion) == ["warning 5 services.db: skipped; enable it with --profile ${DB_PASSWORD}"]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("tls.pem", "-----BEGIN EC PRIVATE KEY-----\n"),
        ("app/.env", "LEVEL=info\n"),
        ("app.env", "LEVEL=info\n"),
        ("app.conf", "url: db://app:hunter2@db\n"),
    ],
)
def test_a_mounted_file_that_looks_confidential_becomes_a_secret(shop: Shop, name: str, text: str) -> None:
    shop.write(name, text)
    conversion = shop.service(f"volumes: ['./{name}:/a']")
    (key,) = conversion.secret_values
    assert (fields(conversion)["files"], conversion.secret_values[key]) == ({"/a": reference(key, readOnly=True)}, text)


def test_a_binary_file_is_not_searched_for_patterns(shop: Shop) -> None:
    shop.write("app.db", b"\xff\0password=hunter2")
    conversion = shop.service("volumes: ['./app.db:/a:ro']")
    assert (fields(conversion)["files"], findings(conversion)) == ({"/a": {"from": "./app.db", "readOnly": True}}, [])


def test_sending_a_file_from_outside_the_project_draws_a_warning(tmp_path: Path) -> None:
    Shop(tmp_path).write("outside", "A=1\n")
    shop = Shop(tmp_path / "shop")
    shop.write("inside.env", "B=1\n")
    (shop.directory / "link").symlink_to("../outside")
    keys = "env_file: [inside.env, ../outside]\nsecrets: [a, b]"
    conversion = shop.service(keys, "secrets:\n  a: {file: link}\n  b: {file: inside.env}")
    sent = "is outside the project directory, and its content is sent to the server"
    assert findings(conversion) == [
        f'warning 4 services.web.env_file: "../outside" {sent}',
        f'warning 7 secrets.a.file: "./link" {sent}',
    ]


def test_secrets_and_files_that_contain_passwords_become_secret_files(shop: Shop) -> None:
    shop.write("key.txt", "line one\n")
    shop.write("empty.txt", "")
    init = shop.write("init.sql", f"PASSWORD '{PASSWORD}'")
    keys = (
        "environment: [DB_PASSWORD]\nsecrets: [key, empty, {source: db, target: /etc/db}]\nconfigs: [key]\n"
        "volumes: ['./.env:/app/.env:ro', './init.sql:/init.sql:ro']"
    )
    rest = (
        "secrets: {key: {file: key.txt}, empty: {file: empty.txt}, db: {environment: DB_PASSWORD}}\n"
        "configs: {key: {content: 'auth ${DB_PASSWORD}'}}"
    )
    conversion = shop.service(keys, rest)
    files = fields(conversion)["files"]
    assert all(file["readOnly"] for file in files.values())
    assert files.pop("/run/secrets/empty") == {"text": "", "readOnly": True}
    assert {path: conversion.secret_values[file["key"]] for path, file in files.items()} == {
        "/run/secrets/key": "line one\n",
        "/etc/db": PASSWORD,
        "/key": f"auth {PASSWORD}",
        "/app/.env": (shop.directory / ".env").read_text(),
        "/init.sql": init.read_text(),
    }
    assert findings(conversion) == []


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("file: missing", '"./missing" does not exist'),
        ("file: .", '"." is not a regular file'),
        ("file: binary", "a secret must be UTF-8 text"),
        ("file: large", "is 65537 bytes, but the limit for a secret is 65536"),
    ],
)
def test_a_secret_without_a_usable_value_is_an_error(shop: Shop, source: str, expected: str) -> None:
    shop.write("binary", b"\xff")
    shop.write("large", "x" * 65_537)
    (finding,) = shop.service("secrets: [key]", f"secrets: {{key: {{{source}}}}}").findings
    assert (finding.is_error, finding.location.line, finding.message) == (True, 5, expected)


@pytest.mark.parametrize(("directory", "file"), [(".", ".env"), ("./conf", "key.txt"), ("./link", "key.txt")])
def test_a_directory_with_an_env_or_secret_file_is_not_uploaded(shop: Shop, directory: str, file: str) -> None:
    shop.write("conf/key.txt")
    (shop.directory / "link").symlink_to("conf")
    conversion = shop.service(f"volumes: ['{directory}:/app']\nsecrets: [key]", "secrets: {key: {file: conf/key.txt}}")
    assert findings(conversion) == [
        (
            f'error 4 services.web.volumes.source: uploading "{directory}" would expose the secrets in "{file}"; '
            "mount only the paths that the service needs"
        )
    ]


def test_a_compose_file_with_a_password_is_not_uploaded(tmp_path: Path) -> None:
    (finding,) = Shop(tmp_path).service(f"volumes: ['.:/app']\nenvironment: [TOKEN={PASSWORD}]").findings
    assert finding.message.startswith('uploading "." would expose the compose file\'s passwords')
