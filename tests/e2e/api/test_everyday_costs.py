"""No everyday operation of the real client costs more in a larger fleet."""

from __future__ import annotations

import io
import json
from collections import Counter
from contextlib import contextmanager
from functools import wraps
from unittest.mock import create_autospec

import pytest

from rmctl.api.http import sandboxes
from rmctl.api.http.resources import tables
from rmctl.cli.main import main
from rmctl.controllers.runtime import commit
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db.statements import Statement
from tests.support.builders import a_bundle, a_job_entry
from tests.support.failover_bundle import EDGE, label
from tests.support.http_serving import a_document, serving
from tests.support.shop_bundle import service
from tests.support.traffic_fleet import TRAFFIC_DRIVERS, traffic_fleet

FEW, MANY = 2, 18
"""Bystanders. Each is a node with a bundle that has a route and a volume."""
OWN_VCPUS = 5
"""The user's jobs fit only on b, c and d, which join in turn, so they are placed alike at both sizes."""
OPERATIONS = {
    "idle": lambda user: user.fleet.advance(10),
    "apply": lambda user: user.run("apply", "-f", user.manifest("one")),
    "rolling update": lambda user: user.run("apply", "-f", user.manifest("four", count=4, env={"V": "2"})),
    "add a route": lambda user: user.run("apply", "-f", user.manifest("site", **routed(7000))),
    "routed update": lambda user: user.run("apply", "-f", user.manifest("site", env={"V": "2"}, **routed(7000))),
    "get": lambda user: user.run("get", "resources"),
    "get --problems": lambda user: user.run("get", "resources", "--problems"),
    "why bundle": lambda user: user.run("why", "bundle/one"),
    "why job": lambda user: user.run("why", "job/one/primary/web"),
    "overview": lambda user: user.api.client.get("/ui/").raise_for_status(),
    "metrics": lambda user: user.api.client.get("/metrics").raise_for_status(),
    "plan": lambda user: user.run("plan", "-f", user.manifest("two")),
    "join": lambda user: user.fleet.join("c", 64, TRAFFIC_DRIVERS),
    "drain preview": lambda user: user.run("drain", "b", "--dry-run=server"),
    "drain": lambda user: user.run("drain", "b", "--no-wait"),
    "node lost": lambda user: user.lose("c"),
    "secret set": lambda user: user.run("secret", "set", "unused", "key", stdin="value"),
    "secret list": lambda user: user.run("secret", "list"),
    "secret delete": lambda user: user.run("secret", "delete", "unused"),
}


def routed(port, vcpus=OWN_VCPUS):
    requirements = {"requiredCapacity": vcpus, "requiredHostPorts": [f"{port + 1000}/tcp"]}
    return {"requirements": requirements, "routes": [{"listen": f"{port}/tcp"}]}


class User:
    def __init__(self, fleet, api, monkeypatch):
        self.fleet, self.api, self._monkeypatch = fleet, api, monkeypatch

    def run(self, *arguments, stdin=""):
        self._monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
        assert main(["--server", f"unix:{self.api.socket}", *arguments]) == 0

    def manifest(self, name, **entry):
        entry = {"requirements": {"requiredCapacity": OWN_VCPUS}} | entry
        path = self.api.socket.with_name("manifest.json")
        path.write_text(json.dumps(a_document(name=name, spec=a_bundle(a_job_entry(**entry)))))
        return str(path)

    def lose(self, node):
        self.fleet.join("d", 64, TRAFFIC_DRIVERS)
        self.fleet.unheard.add(node)
        self.fleet.disconnect(node)
        self.fleet.advance(20)
        self.run("node", "lost", node)


@contextmanager
def a_user(directory, clouds, monkeypatch, bystanders):
    with traffic_fleet(directory, clouds) as fleet:
        fleet.set_up(1)
        fleet.join("b", 64, TRAFFIC_DRIVERS)
        fleet.write(lambda tx: label(tx, "a"))
        fleet.apply(EDGE, {"nodes": "edge=yes"})
        for number in range(bystanders):
            fleet.join(name := f"other-{number}", 1, TRAFFIC_DRIVERS)
            jobs = a_job_entry(node=name, **routed(7001 + number, 0.5)), service("db", "data", vcpu=0.5, node=name)
            fleet.apply(f"bundle/{name}", a_bundle(*jobs, volumes=["data"]))
        services = {"store": fleet.store, "now": fleet.clock.now, "copy_fleet": fleet.manager.fleet.copy}
        with serving(secrets=SecretFiles(directory / "secrets", fleet.clock.token), **services) as api:
            user = User(fleet, api, monkeypatch)
            user.run("apply", "-f", user.manifest("four", count=4))
            fleet.advance(70, step=5)
            assert fleet.is_running()
            monkeypatch.setattr(fleet.facts, "pace", lambda *_: None)  # a real agent reports only a change
            yield user


def test_no_operation_grows_with_the_fleet(tmp_path, clouds, monkeypatch):
    counts = Counter()

    def count(owner, name, unit):
        @wraps(original := getattr(owner, name))
        def counted(*arguments, **options):
            counts[unit] += 1
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    def measure(bystanders):
        with a_user(tmp_path / str(bystanders), clouds, monkeypatch, bystanders) as user:
            for name, operation in OPERATIONS.items():
                counts.clear()
                operation(user)
                user.fleet.advance(2)
                yield from (((name, unit), number) for unit, number in counts.items())

    count(Statement, "run", "statements")
    count(commit, "_store", "reconciles")
    count(tables, "presenter_of", "table rows")
    small, large = (Counter(dict(measure(size))) for size in (FEW, MANY))
    growth = large - small
    assert {key for key, number in growth.items() if number >= (MANY - FEW) / 2} == {("get", "table rows")}, growth


def test_a_list_of_changed_secrets_reads_each_key_and_each_job_once(tmp_path, clouds, monkeypatch, capsys):
    jobs, keys = 10, 50
    with a_user(tmp_path, clouds, monkeypatch, 0) as user:
        for value in ("first-value", "second-value"):
            user.fleet.secrets.update({("default", "e", f"K{key}"): value for key in range(keys)})
            text = "".join(f"K{key}={value}\n" for key in range(keys))
            user.run("secret", "set", "e", "--from-env-file", "-", stdin=text)
            user.fleet.advance(2)
            user.fleet.apply("bundle/app", a_bundle(a_job_entry(count=jobs, secretEnvFrom="e")))
            user.fleet.advance(2)
        capsys.readouterr()
        monkeypatch.setattr(Statement, "run", statements := create_autospec(Statement.run, side_effect=Statement.run))
        monkeypatch.setattr(
            SecretFiles, "keys", reads := create_autospec(SecretFiles.keys, side_effect=SecretFiles.keys)
        )
        user.run("secret", "list")
        assert keys <= statements.call_count <= 4 * (jobs + keys)
        assert reads.call_count == 1
    (advice,) = capsys.readouterr().err.splitlines()
    assert advice.endswith("restart bundle/app")


@pytest.mark.parametrize(
    ("command", "survive", "is_cut_short"),
    [
        (("drain", "b"), None, False),
        (("drain", "b"), {"nodes": 1}, True),
        (("evict", "b", "--reason", "repairs", "--yes"), None, True),
    ],
)
def test_a_drain_simulates_only_for_a_warning_and_says_if_it_ran_out_of_time(
    tmp_path, clouds, monkeypatch, capsys, command, survive, is_cut_short
):
    monkeypatch.setattr(sandboxes, "BRIEF_SECONDS", 0.0)
    with a_user(tmp_path, clouds, monkeypatch, 0) as user:
        user.fleet.apply("pool/local", {"survive": survive})
        user.run(*command, "--no-wait")
    assert ("was cut short" in capsys.readouterr().err) == is_cut_short
