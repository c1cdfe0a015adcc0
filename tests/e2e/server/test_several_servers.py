"""Multiple servers on one PostgreSQL database: each can serve every node, and the fleet survives losing any one."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import closing

import grpc
import httpx2
import pytest

from rmctl.api.agents import relay
from tests.support import postgres
from tests.support.fleet import COMMAND, SLEEPER
from tests.support.proxies import Relay
from tests.support.restic import PASSWORD, create_repository, snapshots_in
from tests.support.servers import API, Servers, Watch, some_servers
from tests.support.waiting import until

SECRET = "plum-and-quince"
WITH_SECRET = SLEEPER.replace("NAME", "shop").replace(
    'command: [sleep, "1000"]',
    """command: [sh, -c, 'printenv WORD | wc -c; until [ -e go ]; do sleep 0.1; done; echo more; exec sleep 1000']
      secretEnv: {WORD: {secret: shop, key: word}}""",
)
JOB = "job/shop/primary/main"


@pytest.fixture
def servers() -> Iterator[Servers]:
    with some_servers(postgres.shared().create(), "ab") as servers:
        yield servers


def files_containing(directory, text):
    return [path for path in directory.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]


def test_the_fleet_survives_a_killed_server_a_hung_server_and_a_database_crash() -> None:
    with closing(postgres.Postgres()) as database, some_servers(database.create(), "abc") as servers:

        def run(bundle: str, server: str) -> None:
            until(lambda: servers.apply(bundle, server))
            until(lambda: bundle in servers.running_bundles() & set(servers.starts()))

        servers.start("a")
        servers.add_agent("box")
        servers.start("b")
        assert servers.first.rmctl("node", "join", "next").out.count("agents.sock") == 2
        watch = Watch(servers, "b")
        run("first", "b")
        servers.kill("a")
        run("after-kill", "b")
        servers.start("c")
        servers.hang("b")
        run("during-hang", "c")
        until(lambda: postgres.query(servers.url, "SELECT name FROM servers WHERE lost_at IS NULL") == [("c",)])
        listed = [line.split()[:3] for line in servers.fleets["c"].rmctl("get", "servers").out.splitlines()]
        assert listed == [["NAME", "STATE", "NODES"], ["a", "lost", "0"], ["b", "lost", "0"], ["c", "running", "1"]]
        assert "1 running; lost: a, b" in servers.fleets["c"].rmctl("doctor").out
        assert "rm_servers 1.0" in servers.fleets["c"].rmctl("metrics").out
        servers.resume("b")
        run("after-hang", "b")
        database.crash()
        with servers.client("b") as client:
            assert client.get("http://localhost/readyz").status_code == 503
        assert "the database is not available" in servers.fleets["b"].rmctl("get", "jobs").err
        assert servers.fleets["c"].rmctl("server", "stop").code == 0
        database.start()
        run("after-crash", "b")
        watch.finish()
        assert servers.starts() == Counter(["first", "after-kill", "during-hang", "after-hang", "after-crash"])
        assert [json.loads(line).get("verb") for line in servers.errors()] == ["stop"], (
            "only auditing the stop may fail"
        )


def test_secrets_logs_and_exec_reach_a_node_connected_to_another_server(servers: Servers) -> None:
    a, b = servers.fleets.values()
    servers.start("a", "--agents", "tls://127.0.0.1:0")
    without_key = b.rmctl("server", "--store", servers.url)
    assert (without_key.code, "secrets/key is missing: copy it" in without_key.err) == (5, True)
    servers.start("b", "--agents", "tls://127.0.0.1:0")
    servers.add_agent("box", "a")
    assert b.rmctl("secret", "set", "shop", "word", stdin=SECRET).code == 0
    assert b.rmctl("apply", "-f", "-", "--wait", stdin=WITH_SECRET).code == 0
    with subprocess.Popen([*COMMAND, "logs", "-f", JOB], env=b.environment, stdout=subprocess.PIPE, text=True) as logs:
        try:
            assert logs.stdout.readline() == f"{len(SECRET) + 1}\n"
            with postgres.refusing_connections(servers.url):
                assert b.rmctl("get", "jobs").code != 0
            until(lambda: servers.nodes()["box"] and b.rmctl("exec", JOB, "--", "true").code == 0)
            other = b if servers.nodes() == {"box": "a"} else a  # the agent may have moved during the outage
            result = other.rmctl("exec", JOB, "--", "sh", "-c", "touch go; echo done; exit 7")
            assert (result.code, result.out) == (7, "done\n")
            assert logs.stdout.readline() == "more\n"
        finally:
            logs.kill()
    compose = json.dumps({"name": "cart", "services": {"db": {"image": "db", "environment": {"PASSWORD": SECRET}}}})
    assert b.rmctl("apply", "-f", "-", stdin=compose).out.startswith("secret/cart-compose: set db.PASSWORD\n")
    assert a.rmctl("apply", "-f", "-", stdin=compose).out == "bundle/cart unchanged\n"
    assert SECRET not in subprocess.check_output([postgres.programs() / "pg_dump", servers.url], text=True)
    with grpc.insecure_channel(f"unix:{a.directory}/agents.sock") as channel, pytest.raises(grpc.RpcError) as raised:
        channel.unary_unary(f"/{relay.SERVICE}/Send")(b"{}")
    assert raised.value.code() == grpc.StatusCode.UNAUTHENTICATED
    assert servers.errors() == []


@pytest.mark.night
def test_setting_or_deleting_a_key_removes_its_earlier_values_from_the_database(servers: Servers) -> None:
    def earlier_keys() -> list[str]:
        rows = postgres.query(servers.url, "SELECT name FROM meta WHERE starts_with(name, 'sealed/') ORDER BY name")
        return [name.rpartition("/")[2].partition("@")[0] for (name,) in rows if "@" in name]

    servers.start("a")
    fleet = servers.first
    for value in (SECRET, "damson-and-medlar"):
        service = {"image": "db", "environment": {"PASSWORD": value, "TOKEN": value}}
        compose = json.dumps({"name": "cart", "services": {"db": service}})
        assert fleet.rmctl("apply", "-f", "-", stdin=compose).code == 0
    assert earlier_keys() == ["db.PASSWORD", "db.TOKEN"]
    assert fleet.rmctl("secret", "set", "cart-compose", "db.PASSWORD", stdin="by hand").code == 0
    assert earlier_keys() == ["db.TOKEN"]
    assert fleet.rmctl("secret", "delete", "cart-compose", "db.TOKEN", "--force", "--reason", "leaked").code == 0
    assert (earlier_keys(), files_containing(fleet.directory, SECRET)) == ([], [])


def test_a_fleet_moves_to_postgresql_and_back_while_its_job_runs(servers: Servers) -> None:
    fleet, store = servers.first, ("--store", servers.url)
    backup = str(fleet.directory / "moved.db")

    def run(*args: str, stdin: str = "") -> str:
        result = fleet.rmctl(*args, stdin=stdin)
        assert result.code == 0, result
        return result.out

    def resume() -> str:
        until(lambda: "no differences" in fleet.rmctl("audit", "capacity").out)
        run("resume", "server")
        run("audit", "verify")
        return run("get", JOB, "-o", "jsonpath={.status.pid}")

    fleet.server()
    fleet.agent("box")
    run("secret", "set", "shop", "word", stdin=SECRET)
    run("apply", "-f", "-", "--wait", stdin=WITH_SECRET)
    pid = run("get", JOB, "-o", "jsonpath={.status.pid}")
    run("backup", backup)
    run("server", "stop")
    run("restore", backup, *store)
    servers.start("a")
    assert resume() == pid
    assert files_containing(fleet.directory, SECRET) == [fleet.directory / "moved.db.keys"]
    run("apply", "-f", "-", "--wait", stdin=WITH_SECRET.replace("name: shop", "name: second"))
    run("secret", "set", "shop", "later", stdin="set on PostgreSQL")
    run("backup", backup, "--replace")
    run("server", "stop")
    advice = fleet.rmctl("restore", backup).err
    assert ("Never run a server on the old database again" in advice, "with --store URL" in advice) == (True, True)
    fleet.server()
    assert resume() == pid
    values = json.loads((fleet.directory / "secrets" / "default" / "shop.json").read_text())
    assert values == {"word": SECRET, "later": "set on PostgreSQL"}


@pytest.mark.night
@pytest.mark.needs("postgres", "restic")
def test_a_rotated_secret_is_on_no_server_and_in_no_later_backup(servers: Servers, tmp_path) -> None:
    a, b = servers.fleets.values()
    repository, password, settings = tmp_path / "repository", tmp_path / "password", tmp_path / "settings.toml"
    create_repository(repository)
    password.write_text(PASSWORD)
    settings.write_text(f'[backup]\nto = "{repository}"\npasswordFile = "{password}"\n')

    def run(fleet, *args, stdin=""):
        result = fleet.rmctl(*map(str, args), stdin=stdin)
        assert result.code == 0, result

    a.server()
    run(a, "secret", "set", "visits", "password", stdin=SECRET)
    run(a, "backup", tmp_path / "move.db")
    run(a, "server", "stop")
    shutil.copytree(a.directory / "secrets", b.directory / "secrets")
    run(a, "restore", tmp_path / "move.db", "--store", servers.url)
    servers.start("a", "--config", str(settings))
    servers.start("b", "--config", str(settings))
    run(b, "secret", "set", "visits", "password", stdin="rotated-" + SECRET)
    run(b, "resume", "server")
    run(b, "backup", b.directory / "by-hand.db")
    assert [files_containing(fleet.directory, SECRET) for fleet in (a, b)] == [[], []]

    run(b, "server", "stop")
    run(a, "server", "stop")
    servers.start("a", "--config", str(settings))
    until(lambda: [snapshot.get("tags") for snapshot in snapshots_in(repository)], lambda tags: ["good"] in tags)
    run(a, "restore", "--from", repository, "--password-file", password, "--data", tmp_path / "new")
    assert [path.name for path in (tmp_path / "new/secrets").iterdir()] == ["key"]
    assert files_containing(tmp_path / "new", SECRET) == []
    assert servers.errors() == []


@pytest.mark.needs("postgres")
def test_a_server_reports_an_unresponsive_database_recovers_and_stops_on_sigterm() -> None:
    url = postgres.shared().create()
    with closing(Relay(url)) as proxy, some_servers(proxy.url, "a") as servers, servers.client("a") as client:
        fleet = servers.first
        fleet.environment["RM_SERVER_STORETIMEOUTSECONDS"] = "2"
        servers.start("a", "--http", "127.0.0.1:0")
        listener = client.get(f"{API}/server").json()["listeners"][1]
        readiness = lambda: client.get("http://localhost/readyz").text

        proxy.silent = True
        proxy.freeze()
        assert not servers.apply("during", "a")
        assert until(readiness, lambda text: text != "ok").startswith("not ready: the database is not available: ")
        anonymous = httpx2.get(f"{listener}/readyz", trust_env=False)
        assert (anonymous.status_code, anonymous.text) == (503, "not ready: this server cannot write to its database")
        doctor = fleet.rmctl("doctor")
        assert (doctor.code, "FAIL  store  the database is not available: " in doctor.out) == (5, True), doctor

        proxy.silent = False
        until(readiness, lambda text: text == "ok")
        until(lambda: servers.apply("after", "a"))

        proxy.silence_after = b"COMMIT"
        until(lambda: proxy.silent)
        server = servers.running["a"].popen
        server.terminate()
        assert server.wait() == 0
        assert "this server can write to its database again" in (fleet.directory / "server.log").read_text()
        assert servers.errors() == []
