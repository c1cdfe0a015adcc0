"""A secret's `mask` and `revision`, and `${env.NAME}` in commands and probes, with a real server and agent."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator

import pytest

from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

PASSWORD = f"{secrets.token_hex(12)} $${{param.x}}/$"
BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: shop}
spec:
  jobs:
    - jobName: db
      command:
        - sh
        - -c
        - 'test "$1" = "$PASSWORD" && echo "$1 on $HOST, $(cat motd), $2 $3" && exec sleep 1000'
        - sh
        - ${env.PASSWORD}
        - $${env.PASSWORD}
        - ${param.literal}
      parameters: {literal: "${env.PASSWORD}"}
      secretEnv:
        PASSWORD: {secret: shop, key: password, revision: REVISION}
        HOST: {secret: shop, key: host, mask: false}
      files:
        motd: {secret: shop, key: motd, mask: false}
      readiness:
        exec: [sh, -c, 'test "$0" = "$PASSWORD" && touch probed', "${env.PASSWORD}"]
        periodSeconds: 0.1
    - jobName: web
      command: [sleep, "1000"]
      readiness: {exec: ["true"], periodSeconds: 0.1}
"""


@pytest.fixture(scope="module")
def shop() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("mybox", "--capacity", "4")
        for key, value in (("password", PASSWORD), ("host", "db.example"), ("motd", "welcome back")):
            assert fleet.rmctl("secret", "set", "shop", key, stdin=value).code == 0
        result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=BUNDLE.replace("REVISION", "first"))
        assert result.code == 0, result.err
        yield fleet


def test_references_are_filled_once_and_only_masked_secrets_are_hidden(shop: Fleet) -> None:
    expected = "*** on db.example, welcome back, ${env.PASSWORD} ${env.PASSWORD}\n"
    assert shop.rmctl("logs", "shop/db").out == expected


def test_a_restarted_agent_fills_the_probe_without_reading_the_value_from_disk(shop: Fleet) -> None:
    shop.restart_agent("mybox")
    (probed,) = shop.directory.rglob("probed")
    probed.unlink()
    until(probed.exists)
    needle = PASSWORD[:24].encode()
    holders = [path for path in shop.directory.rglob("*") if path.is_file() and needle in path.read_bytes()]
    assert holders == [shop.directory / "secrets" / "default" / "shop.json"]


def test_a_new_revision_restarts_only_the_job_that_names_it(shop: Fleet) -> None:
    stored = json.loads(shop.rmctl("secret", "set", "shop", "password", "-o", "json", stdin=PASSWORD).out)
    manifest = BUNDLE.replace("REVISION", json.dumps(stored["revision"]))
    (item,) = json.loads(shop.rmctl("apply", "-f", "-", "--dry-run=server", "-o", "json", stdin=manifest).out)["items"]
    assert item["restarts"] == ["shop/primary/db"]


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ('command: [echo, "${env.X}"]', 'command[1]: ${env.X} has no value: "X" is not in secretEnv'),
        ('command: ["${env.HOST}"]', "command[0]: ${env.HOST} cannot be part of the program's name"),
        ('command: [echo, "${env.HOST}"], tasks: 2', "command[1]: ${env.HOST} cannot be combined with tasks"),
        ('command: [env], env: {A: "${env.HOST}"}', "env.A: ${env.HOST} is only available in command and probes"),
        ("command: [env], files: {a: {text: b, mask: false}}", "files.a.mask: requires secret and key"),
    ],
)
def test_a_misplaced_reference_is_rejected(shop: Fleet, entry: str, error: str) -> None:
    job = f"{{jobName: main, secretEnv: {{HOST: {{secret: shop, key: host}}}}, {entry}}}"
    result = shop.rmctl("apply", "-f", "-", stdin=f"bundleId: wrong\njobs: [{job}]")
    assert (result.code, f"spec.jobs[0].{error}" in result.err) == (2, True), result.err
