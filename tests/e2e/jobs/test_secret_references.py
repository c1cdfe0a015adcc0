"""A secret's `mask` and `revision`, and `${env.NAME}` in a job's fields, with a real server and agent."""

from __future__ import annotations

import json
import secrets
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import container_engine
from tests.support.cli_runs import CliResult
from tests.support.container_engine import CONTAINER_PROGRAMS, Site
from tests.support.fleet import Fleet, a_fleet
from tests.support.lan import a_certificate
from tests.support.waiting import until

site = container_engine.site
PASSWORD = f"{secrets.token_hex(12)} $${{param.x}}/$"
NO_ENGINE = ("--engine", "none")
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
        - 'test "$1" = "$PASSWORD" && echo "$1 on $HOST, $(cat motd), $2 $3 $URL" && exec sleep 1000'
        - sh
        - ${env.PASSWORD}
        - $${env.PASSWORD}
        - ${param.literal}
      parameters: {literal: "${env.PASSWORD}"}
      env: {URL: "db://shop:${env.PASSWORD}@${env.HOST}/$${x}"}
      secretEnv:
        PASSWORD: {secret: shop, key: password, revision: REVISION}
        HOST: {secret: shop, key: host, mask: false}
      files:
        motd: {secret: shop, key: motd, mask: false}
      readiness:
        exec: [sh, -c, 'test "db://shop:$0@$HOST" = "$${URL%/*}" && touch probed', "${env.PASSWORD}"]
        periodSeconds: 0.1
    - jobName: web
      command: [sleep, "1000"]
      readiness: {exec: ["true"], periodSeconds: 0.1}
"""


def files_with_password(fleet: Fleet) -> list[Path]:
    needle = PASSWORD[:24].encode()
    return [path for path in fleet.directory.rglob("*") if path.is_file() and needle in path.read_bytes()]


def await_probe_of_restarted_agent(fleet: Fleet, *flags: str) -> None:
    """The probes create `probed` only if they receive the password. One may still be running after the kill."""
    fleet.agents["mybox"].popen.kill()
    fleet.agents["mybox"].popen.wait()
    fleet.restart_agent("mybox", *flags)
    (probed,) = fleet.directory.rglob("probed")
    for _ in range(2):
        probed.unlink()
        until(probed.exists)


@pytest.fixture(scope="module")
def shop() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("mybox", "--capacity", "4", *NO_ENGINE)
        for key, value in (("password", PASSWORD), ("host", "db.example"), ("motd", "welcome back")):
            assert fleet.rmctl("secret", "set", "shop", key, stdin=value).code == 0
        result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=BUNDLE.replace("REVISION", "first"))
        assert result.code == 0, result.err
        yield fleet


def test_references_are_filled_once_and_only_masked_secrets_are_hidden(shop: Fleet) -> None:
    expected = "*** on db.example, welcome back, ${env.PASSWORD} ${env.PASSWORD} db://shop:***@db.example/${x}\n"
    assert shop.rmctl("logs", "shop/db").out == expected


def test_a_restarted_agent_fills_the_probe_without_reading_the_value_from_disk(shop: Fleet) -> None:
    await_probe_of_restarted_agent(shop, *NO_ENGINE)
    assert files_with_password(shop) == [shop.directory / "secrets" / "default" / "shop.json"]


def test_a_new_revision_restarts_only_the_job_that_names_it(shop: Fleet) -> None:
    stored = json.loads(shop.rmctl("secret", "set", "shop", "password", "-o", "json", stdin=PASSWORD).out)
    manifest = BUNDLE.replace("REVISION", json.dumps(stored["revision"]))
    (item,) = json.loads(shop.rmctl("apply", "-f", "-", "--dry-run=server", "-o", "json", stdin=manifest).out)["items"]
    assert item["restarts"] == ["shop/primary/db"]


ROTATED = """\
bundleId: rotated
jobs:
  - jobName: web
    count: 3
    command: [sh, -c, 'echo $WORD; exec sleep 1000']
    secretEnv: {WORD: {secret: rotated, key: word, mask: false}}
    readiness: {exec: ["true"], periodSeconds: 0.1}
    requirements: {requiredCapacity: 0.1}
"""


def test_setting_a_secret_names_its_holders_and_commands_that_work_as_printed(shop: Fleet) -> None:
    def rmctl(words: str, stdin: str = "") -> CliResult:
        result = shop.rmctl("-n", "lab", *words.split(), stdin=stdin)
        assert result.code == 0, result.err
        return result

    def words() -> list[str]:
        return [rmctl(f"logs {job}").out for job in jobs]

    jobs = [f"job/rotated/primary/{name}" for name in ("web", "web-2", "web-3")]
    rmctl("secret set rotated word", "first word")
    rmctl("apply -f - --wait", ROTATED)
    assert shop.rmctl("secret", "set", "rotated", "word", stdin="another project").err.startswith("Jobs receive")
    rmctl(f"protect {jobs[2]} --for 1h")
    holders, advice = rmctl("secret set rotated word", "second word").err.splitlines()
    assert holders == f"Still running with an old value: {', '.join(jobs)}"
    assert rmctl("secret list").err.splitlines() == [advice]
    assert shop.rmctl(*advice.partition(": rmctl ")[2].split(), "--no-wait").code == 0
    until(words, lambda found: found == ["second word\n", "second word\n", "first word\n"])
    assert rmctl("secret list").out.endswith(f"  {jobs[2]} (old value), {jobs[0]}, {jobs[1]}\n")
    assert "holds an old value of secret rotated: word" in rmctl(f"why {jobs[2]}").out
    rmctl(f"protect {jobs[2]} --clear")
    until(words, lambda found: found == ["second word\n"] * 3)
    rmctl("secret delete rotated --force --reason leaked")
    assert rmctl("secret set rotated word", "second word").err.startswith("Jobs receive")
    rmctl("secret delete rotated --force --reason leaked")
    assert rmctl("secret set rotated word", "third word").err.splitlines()[0] == holders


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ('command: [echo, "${env.X}"]', 'command[1]: ${env.X} has no value: "X" is not in secretEnv'),
        ('command: ["${env.HOST}"]', "command[0]: ${env.HOST} cannot be part of the program's name"),
        ('command: [echo, "${env.HOST}"], tasks: 2', "command[1]: ${env.HOST} cannot be combined with tasks"),
        ('command: [env], env: {A: "${env.B}", B: b}', 'env.A: ${env.B} has no value: "B" is not in secretEnv'),
        ('command: [env], env: {A: "${env.HOST}"}, tasks: 2', "env.A: ${env.HOST} cannot be combined with tasks"),
        ('command: [env], files: {a: {text: "${env.HOST}", fill: true}}', "files.a: ${env.HOST} is only"),
        ("command: [env], files: {a: {text: b, mask: false}}", "files.a.mask: requires secret and key"),
    ],
)
def test_a_misplaced_reference_is_rejected(shop: Fleet, entry: str, error: str) -> None:
    job = f"{{jobName: main, secretEnv: {{HOST: {{secret: shop, key: host}}}}, {entry}}}"
    result = shop.rmctl("apply", "-f", "-", stdin=f"bundleId: wrong\njobs: [{job}]")
    assert (result.code, f"spec.jobs[0].{error}" in result.err) == (2, True), result.err


CONTAINERS = """\
bundleId: boxed
jobs:
  - jobName: db
    image: IMAGE
    command: [sh, -c, 'test "$0 $URL" = "$PASSWORD db:$PASSWORD" && exec busybox sleep 1000', "${env.PASSWORD}"]
    env: {URL: "db:${env.PASSWORD}"}
    secretEnv: {PASSWORD: {secret: shop, key: password}}
    readiness: {exec: [sh, -c, 'test "$0" = "$PASSWORD" && : >/rmctl/probed', "${env.PASSWORD}"], periodSeconds: 0.2}
    stopGraceSeconds: 0
  - jobName: typo
    image: IMAGE
    command: ["${env.PASSWORD}"]
    secretEnv: {PASSWORD: {secret: shop, key: password, mask: false}}
    requirements: {onRuntimeFailure: drop, essential: false}
"""


@pytest.mark.needs(*CONTAINER_PROGRAMS)
def test_a_container_gets_the_value_and_an_engine_error_does_not_quote_it(site: Site) -> None:
    with a_fleet() as fleet:
        image, engine = f"{site.registry}/shell:1", ("--engine", f"unix:{site.socket}")
        fleet.server()
        fleet.agent("mybox", *engine)
        assert fleet.rmctl("wait", "node/mybox").code == 0
        assert fleet.rmctl("secret", "set", "shop", "password", stdin=PASSWORD).code == 0
        assert fleet.rmctl("apply", "-f", "-", stdin=CONTAINERS.replace("IMAGE", image)).code == 0
        fleet.await_creation("job/boxed/primary/db")
        assert fleet.rmctl("wait", "job/boxed/primary/db").code == 0
        reason = ("get", "job/boxed/primary/typo", "-o", "jsonpath={.status.lastExit.reason}")
        until(lambda: "***" in fleet.rmctl(*reason).out)
        await_probe_of_restarted_agent(fleet, *engine)
        assert files_with_password(fleet) == [fleet.directory / "secrets" / "default" / "shop.json"]


HTTPS_SERVER = """\
import http.server, os, ssl, sys

class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        is_known = (self.headers["Host"], self.headers["X-Key"]) == ("shop.test", os.environ["PASSWORD"])
        self.send_response(200 if is_known and not os.path.exists(sys.argv[2]) else 503)
        self.end_headers()
        self.wfile.write(f"the database refused {self.headers['X-Key']}".encode())

context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("pem")
server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Page)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


def test_an_https_probe_sends_a_secret_and_why_shows_its_masked_response(shop: Fleet, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    headers = {"Host": "shop.test", "X-Key": "${env.PASSWORD}"}
    job = {
        "jobName": "api",
        "command": [sys.executable, "-I", "server.py", str(port), str(tmp_path / "down")],
        "files": {"server.py": HTTPS_SERVER, "pem": "".join(a_certificate("shop.test"))},
        "secretEnv": {"PASSWORD": {"secret": "shop", "key": "password"}},
        "readiness": {"http": f"https://127.0.0.1:{port}/", "headers": headers, "periodSeconds": 0.2},
    }
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "tls"}, "spec": {"jobs": [job]}}
    assert shop.rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(bundle)).code == 0
    (tmp_path / "down").touch()
    shown = 'returned HTTP 503: "the database refused ***"'
    until(lambda: " ".join(shop.rmctl("why", "job/tls/primary/api").out.split()), lambda text: shown in text)
    assert files_with_password(shop) == [shop.directory / "secrets" / "default" / "shop.json"]
    assert shop.rmctl("delete", "bundle/tls").code == 0


def test_a_byte_order_mark_is_stored_with_a_warning(shop: Fleet) -> None:
    marked = shop.rmctl("secret", "set", "saved", "password", stdin="\ufeffhunter22\r\n")
    assert "warning: the value starts with a byte order mark" in marked.err
    plain = shop.rmctl("secret", "set", "saved", "password", stdin="hunter22\r\n")
    assert "byte order mark" not in plain.err
    assert plain.out == "secret/saved password configured\n"


@pytest.mark.parametrize(("saved", "stored"), [("one\n", "one"), ("one\ntwo\n",) * 2, ("one\r\ntwo\r\n",) * 2])
def test_only_a_single_line_loses_its_newline(shop: Fleet, saved: str, stored: str) -> None:
    name = f"lines-{len(saved)}"
    shop.rmctl("secret", "set", name, "key", stdin=saved)
    assert json.loads((shop.directory / f"secrets/default/{name}.json").read_text()) == {"key": stored}
