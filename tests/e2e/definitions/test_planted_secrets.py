"""Secrets are planted wherever user code can write, in every form. The code reads them back, and nobody else does."""

from __future__ import annotations

import base64
import json
import re
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any
from urllib.parse import quote, quote_plus

import httpx2
import pytest
import yaml

from rmctl.api.http.access.roles import PERMISSIONS
from tests.support import postgres
from tests.support.fleet import Fleet, a_fleet
from tests.support.http_serving import API
from tests.support.waiting import until
from tests.support.web_hook import a_hook

PASSWORD = 'Zq"7/x+\\w&9k'
KEY_LINES = ("MIIEvQIBADANBgkq/hkiG9w0BAQEF", "tail+9Xc")
VALUES = {"password": PASSWORD, "key": "\n".join(KEY_LINES) + "\n", "word": "mariadb"}
PASSED = "proxy.internal"
FORMS = [
    *VALUES.values(),
    *KEY_LINES,
    PASSED,
    quote(PASSWORD, safe=""),
    quote_plus(VALUES["key"]),
    json.dumps(PASSWORD)[1:-1],
    repr(PASSWORD)[1:-1],
    base64.b64encode(PASSWORD.encode()).decode(),
]
TRACES = re.compile("|".join(["Zq.{1,12}7.{1,6}x", "MIIEvQ", r"tail\W.{0,4}9Xc", "mariadb", PASSED, FORMS[-1]]))
"""Finds a form even if it has been escaped once more, as on a page."""
TEXT = " | ".join(FORMS)
LINE = " | ".join(form for form in FORMS if "\n" not in form)
LOOK_ALIKE = f"rmsealed{'0123456789ab' * 6}z"
TARGETS = [("plant", name) for name in ("main", "raise", "exit", "unknown")]
TARGETS += [("job", "talker.primary.main"), ("alert", "ops"), ("template", "child")]

PREAMBLE = """
import json, os, sys
from pathlib import Path
from rmctl import *

NOTES = Path(NOTES_DIRECTORY)
TEXT, LINE = json.loads((NOTES / "texts").read_text())

def note(name, value):
    (NOTES / f".{name}").write_text(json.dumps(value))
    (NOTES / f".{name}").rename(NOTES / name)
"""
DEFINITION = """
class PlantSpec(Spec):
    mode: str
    text: str = ""

@resource_manager("plant", spec=PlantSpec, logs="operators", initial_status=lambda _: {"first": os.environ["NO_PROXY"]})
def reconcile(ctx, plant):
    mode = plant.spec.mode
    if mode == "bystander":
        return ctx.settled({"name": "postgres-b1", "copy": plant.spec.text})
    if mode == "reader":
        note("reader", ctx.secret("other", "word"))
        return ctx.settled()
    for key in ("password", "key", "word"):
        ctx.secret("db", key)
    print(TEXT, flush=True)
    ctx.event("mariadb", TEXT)
    if mode == "raise":
        raise ValueError(TEXT)
    if mode == "exit":
        print(LINE, file=sys.stderr, flush=True)
        os._exit(3)

    def effect(key, answer):
        def apply():
            with (NOTES / "applied").open("a") as file:
                print(key, file=file)
            return answer
        observe = lambda: answer if key == "unknown" else None
        request = {TEXT: TEXT}
        return ctx.effects.ensure(key=f"{key} {LINE}", kind="mariadb", request=request, observe=observe, apply=apply)

    if mode == "unknown":
        effect("unknown", Unknown(TEXT))
        return ctx.settled()
    applied, rejected = effect("applied", Applied(LINE)), effect("rejected", Rejected(TEXT))
    ctx.cause(LINE)
    ctx.own("template", "child", {})
    run = ctx.workflows.ensure(key=LINE, workflow="spill", input={TEXT: TEXT})
    failed = ctx.workflows.ensure(key="fail", workflow="spill", input={"fail": TEXT})
    seen = {"status": plant.status, "ref": applied.ref, "error": rejected.error, "result": run.result}
    note("seen", {**seen, "spec": plant.spec.text, "failure": failed.error, "generation": plant.metadata.generation})
    conditions = [condition_false("Ready", "mariadb", TEXT), condition_true("Stalled", "mariadb", TEXT * 20)]
    status = plant.status if "text" in plant.status else {"text": TEXT, "map": {TEXT: [TEXT]}}
    return ctx.settled(status, conditions=conditions)
"""
WORKFLOW = """
@workflow("spill")
def spill(run, inputs):
    def first():
        with (NOTES / "applied").open("a") as file:
            print("step", file=file)
        print(TEXT, flush=True)
        return {TEXT: TEXT}

    if "fail" in inputs:
        run.step("fail", lambda: {}[inputs["fail"]])
    result = run.step(LINE[:150].rpartition(" | ")[0], first)
    run.checkpoint("approve mariadb")
    note("replayed", [inputs, result])
    return result
"""
JOB = """
import base64, json, os, time, urllib.parse
value = os.environ["PASSWORD"]
print(value, urllib.parse.quote(value, safe=""), json.dumps(value), base64.b64encode(value.encode()).decode())
print(os.environ["KEY"].splitlines()[1], os.environ["PIN"], os.environ["TEXT"], flush=True)
time.sleep(1000)
"""


class Site:
    """A server with the definition and the workflow. They write what they see to `notes`, outside its directory."""

    def __init__(self, fleet: Fleet, notes: Path, *flags: str) -> None:
        self.fleet, self.notes, self._flags = fleet, notes, flags
        (notes / "texts").write_text(json.dumps([TEXT, LINE]))
        preamble = PREAMBLE.replace("NOTES_DIRECTORY", repr(str(notes)))
        files = {"resource-managers/plant.resource_manager.py": DEFINITION, "workflows/spill.workflow.py": WORKFLOW}
        for name, text in files.items():
            (notes / ".rm" / name).parent.mkdir(parents=True, exist_ok=True)
            (notes / ".rm" / name).write_text(preamble + text)
        (notes / "server.toml").write_text('[definitions]\nloadSeconds = 120\npassEnvironment = ["NO_PROXY"]\n')
        fleet.cwd = notes
        fleet.environment |= {"XDG_CONFIG_HOME": str(notes / "config"), "NO_PROXY": PASSED}

    def start(self) -> None:
        options = ("--config", str(self.notes / "server.toml"), "--http", "127.0.0.1:0", *self._flags)
        assert "ready" in self.fleet.server(*options).line

    def run(self, *args: str, stdin: str = "") -> str:
        result = self.fleet.rmctl(*args, stdin=stdin)
        assert result.code == 0, result.out + result.err
        return result.out

    def get(self, *args: str) -> Any:
        return json.loads(self.run(*args, "-o", "json"))

    def apply(self, *resources: tuple[str, str, Any]) -> None:
        documents = [{"apiVersion": "rmctl/v1", "kind": k, "metadata": {"name": n}, "spec": s} for k, n, s in resources]
        self.run("apply", "-f", "-", stdin=yaml.safe_dump_all(documents))

    def note(self, name: str) -> Any:
        with suppress(FileNotFoundError):
            return json.loads((self.notes / name).read_text())
        return None

    def client(self, role: str) -> httpx2.Client:
        token = self.run("config", "token", role, "--role", role).strip()
        url = self.get("server", "status")["listeners"][1]
        return httpx2.Client(base_url=url, headers={"Authorization": f"Bearer {token}"}, trust_env=False, timeout=60)

    def expect_exact_values(self, generation: int) -> None:
        seen = until(
            lambda: self.note("seen"), lambda seen: seen and seen["result"] and seen["generation"] == generation
        )
        assert seen["status"] == {"text": TEXT, "map": {TEXT: [TEXT]}}
        assert (seen["ref"], seen["error"], seen["result"]) == (LINE, TEXT, {TEXT: TEXT})
        assert seen["spec"].startswith(LOOK_ALIKE)
        assert repr(TEXT) in seen["failure"]
        assert self.note("replayed") == [{TEXT: TEXT}] * 2
        assert sorted((self.notes / "applied").read_text().split()) == ["applied", "rejected", "step", "unknown"]


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=[pytest.mark.needs("postgres"), pytest.mark.night])])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    with a_fleet() as fleet:
        flags = ("--store", postgres.shared().create()) if request.param == "postgres" else ()
        yield Site(fleet, tmp_path, *flags)


def read_every_route(client: httpx2.Client, run_ids: list[str], targets: list[tuple[str, str]]) -> dict[str, str]:
    """Return the headers and body of each GET route, by URL."""
    urls = set()
    for (path, methods), (kind, name), run_id in product(PERMISSIONS.items(), targets, run_ids):
        if "GET" in methods:
            known = {"project": "default", "kind": kind, "plural": f"{kind}s", "name": name, "run": run_id}
            urls.add(re.sub(r"{(\w+)}", lambda match, known=known: known.get(match[1], "1"), path))
    responses = {}
    for url in sorted(urls):
        response = client.get(url)
        responses[url] = f"{response.status_code} {response.headers} {response.text}"
    table = {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io"}
    for url in (f"{API}/plants", f"{API}/events", f"{API}/effects", f"{API}/runs", "/api/v1/events"):
        responses[f"{url} as a table"] = client.get(url, headers=table).text
    return responses


def watch_until(client: httpx2.Client, url: str, wanted: str) -> str:
    lines = []
    with client.stream("GET", url, params={"watch": "true", "resourceVersion": "1"}) as response:
        for line in response.iter_lines():
            lines.append(line)
            if wanted in line:
                return "\n".join(lines)
    raise AssertionError(lines)


def find_leaks(texts: dict[str, str], pattern: re.Pattern[str] = TRACES) -> dict[str, str]:
    matches = {name: pattern.search(text.replace(LOOK_ALIKE, "")) for name, text in texts.items()}
    return {name: match.string[max(match.start() - 80, 0) : match.end()] for name, match in matches.items() if match}


@pytest.mark.req("S19", "T57")
def test_code_reads_its_secrets_back_and_no_reader_sees_one(site: Site, tmp_path: Path) -> None:
    fleet = site.fleet
    site.start()
    fleet.agent("node-a", "--capacity", "4")
    for key, value in {**VALUES, "pin": "42"}.items():
        site.run("secret", "set", "db", key, stdin=value)
    site.run("secret", "set", "other", "word", stdin="postgres")

    site.apply(("plant", "reader", {"mode": "reader"}))
    until(lambda: site.note("reader"))
    site.apply(("plant", "bystander", {"mode": "bystander", "text": LOOK_ALIKE}))
    bystander = until(lambda: site.get("get", "plant/bystander"), lambda plant: "name" in plant["status"])
    assert (bystander["status"]["name"], bystander["status"]["copy"]) == ("postgres-b1", LOOK_ALIKE)
    assert bystander["spec"]["text"] == LOOK_ALIKE

    secret_env = {key.upper(): {"secret": "db", "key": key} for key in ("password", "key", "pin")}
    job = {"jobName": "main", "command": ["python3", "-c", JOB], "secretEnv": secret_env, "env": {"TEXT": LOOK_ALIKE}}
    site.apply(
        ("bundle", "talker", {"pool": "default", "jobs": [{**job, "requirements": {"requiredCapacity": 0.1}}]}),
        ("plant", "main", {"mode": "main", "text": LOOK_ALIKE}),
        *(("plant", mode, {"mode": mode}) for mode in ("raise", "exit", "unknown")),
    )
    until(lambda: "map" in site.get("get", "plant/main")["status"])
    with a_hook() as (url, calls):  # only now, because a second message would wait for a minute
        site.run("secret", "set", "chat", "hook", stdin=url)
        site.apply(("alert", "ops", {"to": [{"url": {"secret": "chat", "key": "hook"}}], "after": {"Stalled": 0}}))
        alert = json.dumps(calls.get(timeout=60)[1])
    log = until(lambda: fleet.rmctl("logs", "talker/main").out, lambda text: LOOK_ALIKE in text)
    assert log == f'*** *** "***" ***\n*** 42 {LOOK_ALIKE}\n'
    runs = until(
        lambda: site.get("runs")["items"], lambda runs: {run["state"] for run in runs} == {"waiting", "failed"}
    )
    until(lambda: "exited with code 3" in site.run("events", "--for", "plant/exit"))

    with site.client("viewer") as viewer:
        run_ids = [run["id"] for run in runs]
        shown = {"alert": alert, **read_every_route(viewer, run_ids, TARGETS)}
        shown["plant watch"] = watch_until(viewer, f"{API}/plants", '"map"')
        shown["event watch"] = watch_until(viewer, f"{API}/events", "WorkflowStateChanged")
    for url in (
        "alert",
        f"{API}/plants/main",
        f"{API}/plants/raise/why",
        f"{API}/effects",
        f"{API}/runs",
        "/ui/plant/main",
    ):
        assert "*** | ***" in shown[url], url

    exported = site.run("get", "plant/main", "-o", "yaml")
    reapplied = fleet.rmctl("apply", "-f", "-", stdin=exported)
    assert "unchanged" in reapplied.out
    assert "status" not in reapplied.err
    (unknown,) = (effect for effect in site.get("effects")["items"] if effect["state"] == "indeterminate")
    site.run("delete", "plant/raise", "plant/exit")
    until(lambda: fleet.rmctl("effects", "resolve", unknown["id"], "--adopt", "it", "--reason", "test").code == 0)
    site.run("delete", "plant/unknown")

    # From here on, only the seals have the values.
    for key in VALUES:
        site.run("secret", "set", "db", key, stdin=f"another {key}")
    fleet.stop_processes()
    site.start()
    site.run("runs", "resume", next(run["id"] for run in runs if run["state"] == "waiting"), "--reason", "test")
    site.expect_exact_values(generation=1)
    with site.client("operator") as operator:
        shown |= {f"later {url}": text for url, text in read_every_route(operator, run_ids, TARGETS[:1]).items()}
    assert "*** | ***" in shown[f"later {API}/plants/main/output"]
    fleet.rmctl("doctor", "--bundle", str(tmp_path / "debug.tgz"))  # the tests' PostgreSQL fails its durability check
    with tarfile.open(tmp_path / "debug.tgz") as archive:
        shown |= {member.name: archive.extractfile(member).read().decode() for member in archive.getmembers()}
    shown |= {path.name: path.read_text() for path in fleet.directory.glob("*.log")}
    assert find_leaks(shown) == {}
    assert find_leaks(shown, re.compile("rmsealed")) == {}

    backup = tmp_path / "backup.db"
    site.run("backup", str(backup))
    stored = {path.name: path.read_bytes().decode("latin-1") for path in (backup, *fleet.directory.glob("state.db*"))}
    assert find_leaks(stored) == {}

    fleet.stop_processes()
    with a_fleet() as other:
        restored = Site(other, tmp_path)
        restored.run("restore", str(backup), *other.store_flags())
        restored.start()
        restored.apply(("plant", "main", {"mode": "main", "text": f"{LOOK_ALIKE} again"}))
        restored.expect_exact_values(generation=2)
    with a_fleet() as keyless:
        backup.with_name("backup.db.keys").unlink()
        assert "secrets/key" in keyless.rmctl("restore", str(backup)).err
