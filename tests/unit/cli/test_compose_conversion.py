"""Converting the services of a compose project to jobs."""

from __future__ import annotations

import pytest

from rmctl.resources.canonical_json import Document
from tests.fixtures.compose_files import compose_directory  # noqa: F401
from tests.support.compose_conversion import PLAIN_JOB, Shop, fields, findings

DB = "  db: {image: app}\n"
CHECK = {"exec": ["/bin/sh", "-c", "check"], "periodSeconds": 30, "timeoutSeconds": 30, "failures": 3}


def test_a_project_becomes_one_private_bundle(shop: Shop) -> None:
    conversion = shop.service("")
    assert conversion.document == {
        "apiVersion": "rmctl/v1",
        "kind": "bundle",
        "metadata": {"name": "shop"},
        "spec": {"network": "private", "persistentVolumes": True, "jobs": [PLAIN_JOB]},
    }
    assert (conversion.secret_name, conversion.secret_values, conversion.findings) == ("shop-compose", {}, ())


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("command: sh -c 'echo $${HOME} $$$${x}'", {"command": ["sh", "-c", "echo $${HOME} $$${x}"]}),
        ("entrypoint: [sh, '$${x}']\ncommand: [a]", {"container": {"entrypoint": ["sh", "${x}"]}, "command": ["a"]}),
        ("entrypoint: []\ncommand: [a, b]", {"container": {"entrypoint": ["a"]}, "command": ["b"]}),
        ("entrypoint: ['']\ncommand: [a]", {"container": {"entrypoint": ["a"]}}),
        ("entrypoint: [a]\ncommand: []", {"container": {"entrypoint": ["a"]}}),
        ("command: [a, '']", {"command": ["a", ""]}),
        ("command: null", {}),
        (
            "environment: {A: true, B: 1, C: '', d.e: '$${F}'}",
            {"env": {"A": "true", "B": "1", "C": "", "d.e": "$${F}"}},
        ),
        ("user: '0'\ninit: true\nread_only: false", {"container": {"user": "0", "init": True}}),
        (
            "cap_add: [CHOWN]\ncap_drop: [ALL, cap_chown]\nsecurity_opt: ['no-new-privileges:true']",
            {"container": {"capAdd": ["CHOWN"], "capDrop": ["ALL"], "noNewPrivileges": True}},
        ),
        ("security_opt: [no-new-privileges=false]", {}),
        ("cpus: 1.5\npids_limit: -1", {"container": {"cpuLimit": 1.5, "pidsLimit": -1}}),
        ("deploy: {resources: {limits: {cpus: '0.5', pids: 20}}}", {"container": {"cpuLimit": 0.5, "pidsLimit": 20}}),
        ("group_add: [mail, 44]", {"container": {"groupAdd": ["mail", "44"]}}),
        ("cpus: 0\npids_limit: 0", {}),
        (
            "shm_size: 1500k\nsysctls: {net.core.somaxconn: 777}\nulimits: {core: 0, nofile: {soft: 1, hard: 2}}",
            {
                "container": {
                    "shmMiB": 2,
                    "sysctls": {"net.core.somaxconn": "777"},
                    "ulimits": {"core": 0, "nofile": {"soft": 1, "hard": 2}},
                }
            },
        ),
        ("extra_hosts: ['node:host-gateway']", {"container": {"extraHosts": {"node": "host-gateway"}}}),
        ("hostname: www", {"container": {"hostname": "www", "aliases": ["www"]}}),
        ("network_mode: host\ncontainer_name: www", {"container": {"network": "host"}}),
        (
            "ports: ['80:81', '127.0.0.1:53:53/udp', '[::]:80:81', '90-91:90-91']",
            {"requiredHostPorts": ["80:81/tcp", "127.0.0.1:53:53/udp", "90:90/tcp", "91:91/tcp"]},
        ),
        ("healthcheck: {test: check}", {"readiness": CHECK | {"graceSeconds": 300}, "unhealthyAfterSeconds": 90}),
        (
            "healthcheck: {test: check, start_period: 5m}",
            {"readiness": CHECK | {"graceSeconds": 480}, "unhealthyAfterSeconds": 390},
        ),
        ("healthcheck: {test: check, disable: true}", {}),
        ("healthcheck: {test: [NONE]}", {}),
        ("restart: unless-stopped", {"restartOn": "always", "maxRestartsPerHour": 1000}),
        ("restart: 'no'", {"onRuntimeFailure": "drop"}),
        ("restart: always\ndeploy: {restart_policy: {condition: on-failure}}", {"maxRestartsPerHour": 1000}),
        ("restart: on-failure", {"maxRestartsPerHour": 1000}),
        ("restart: on-failure:0", {"maxRestartsPerHour": 1000}),
        ("scale: 1", {"count": 1}),
        ("stop_grace_period: 0s", {"stopGraceSeconds": 0}),
        (
            "deploy: {replicas: 2, resources: {limits: {memory: 1.5G}, reservations: {cpus: '0.25'}}}",
            {"count": 2, "requiredMemoryMiB": 1536, "requiredCapacity": 0.25},
        ),
    ],
)
def test_a_key_becomes_a_field(shop: Shop, keys: str, expected: Document) -> None:
    conversion = shop.service(keys)
    assert (fields(conversion), findings(conversion)) == (expected, [])


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("command: ''", "warning 4 services.web.command: ignored: the image's command runs instead"),
        ("environment: [UNSET]", "warning 4 services.web.environment.UNSET: not set, because"),
        ("restart: on-failure:3", "warning 4 services.web.restart: the retries are counted per hour"),
        ("pull_policy: never", 'warning 4 services.web.pull_policy: "never" is ignored'),
        ("healthcheck: {retries: 9}", "warning 4 services.web.healthcheck: ignored: rmctl does not run the image's"),
        ("network_mode: host\nports: ['80:80', '81:81']", "warning 5 services.web.ports: ignored: with network_mode"),
        ("extra_hosts: ['a:10.0.0.1', 'a:10.0.0.2']", 'warning 4 services.web.extra_hosts.a: "10.0.0.2" is ignored'),
        ("entrypoint: []", "error 4 services.web.entrypoint: an empty entry point requires a command"),
        ("working_dir: app", 'error 4 services.web.working_dir: expected an absolute path, got "app"'),
        ("restart: often", "error 4 services.web.restart: expected always, unless-stopped, on-failure or no, got"),
        ("network_mode: none", 'error 4 services.web.network_mode: "none" is not supported'),
        ("security_opt: ['seccomp:own.json']", 'error 4 services.web.security_opt: "seccomp:own.json" is not'),
        ("cpus: 0.001", "error 4 services.web.cpus: expected 0.01 to 8192 vCPUs, got 0.001"),
        ("group_add: [keep-groups]", "error 4 services.web.group_add: expected a group's name or ID"),
        ("devices: ['/dev/sda:/dev/sda:r']", "error 4 services.web.devices: not supported"),
        (
            "deploy: {restart_policy: {max_attempts: 2}}",
            (
                "warning 4 services.web.deploy.restart_policy.max_attempts: ignored: the service restarts without this "
                "limit, also after exit 0; to apply the limit, set `condition: on-failure`"
            ),
        ),
        ("pids_limit: -2", "error 4 services.web.pids_limit: expected 1 to 4194304 processes, or -1 for no limit"),
        ("ports: ['80-180']", "error 4 services.web.ports: rmctl chooses at most 32 host ports"),
        ("ports: ['80-89:80']", "error 4 services.web.ports: rmctl does not choose from a range"),
        ("ports: ['10.0.0.1:80:80']", 'error 4 services.web.ports: cannot publish on "10.0.0.1"'),
        ("ports: ['80:80']\nscale: 2", "error 4 services.web.ports: several replicas cannot share a host port"),
        ("cap_add:\n- CHOWN\n- FLY", "error 6 services.web.cap_add: expected a Linux capability"),
        ("user: www\nsysctls: [vm.swappiness=1]", 'error 5 services.web.sysctls: "vm.swappiness" is not allowed'),
        ("environment: [RM_A=b]", 'error 4 services.web.environment: "RM_A": names that start with RM_'),
        ("scale: 65", "error 4 services.web.scale: must be <= 64, got 65"),
    ],
)
def test_a_value_draws_a_finding_with_its_line(shop: Shop, keys: str, expected: str) -> None:
    assert [finding[: len(expected)] for finding in findings(shop.service(keys))] == [expected]


def test_all_errors_are_reported_together(shop: Shop) -> None:
    conversion = shop.convert("""
        services:
          web:
            build: .
            privileged: true
            stop_signal: LATER
    """)
    assert findings(conversion) == [
        (
            "error 3 services.web.build: needs `rmctl apply --build`; "
            "or push the image to a registry, and name it with image"
        ),
        (
            "error 4 services.web.privileged: not supported; use cap_add for the capabilities that the service needs, "
            "and grant them with the agent's --allow; for a device, list it under `devices`"
        ),
        'error 5 services.web.stop_signal: expected a signal such as INT, QUIT or RTMIN+3, got "LATER"',
    ]


def test_a_server_error_is_located_by_its_longest_known_prefix(shop: Shop) -> None:
    conversion = shop.service("environment:\n  a: b\n  a.b: c")
    paths = ("spec.jobs[0].env.a.b", "spec.jobs[0].env.a", "spec.jobs[0].node", "spec.pool")
    assert [str(conversion.locate(path, "bad")) for path in paths] == [
        "compose.yaml:6: services.web.environment.a.b: bad",
        "compose.yaml:5: services.web.environment.a: bad",
        "compose.yaml:2: services.web: bad",
        "compose.yaml: bad",
    ]


def test_a_service_keeps_every_host_name(shop: Shop) -> None:
    rest = "  My_db: {image: app, container_name: store, networks: {default: {aliases: [sql]}}}"
    conversion = shop.service("links: ['My_db:database']", rest)
    assert findings(conversion) == [
        'warning 5 services.My_db: becomes the job "my-db"; use that name in rmctl commands'
    ]
    assert fields(conversion) == {"after": {"my-db": "settled"}}
    assert fields(conversion, 1) == {
        "jobName": "my-db",
        "container": {"aliases": ["My_db", "database", "store", "sql"]},
    }


@pytest.mark.parametrize(
    ("keys", "rest", "expected"),
    [
        ("", "  Web: {image: app}", 'error 5 services.Web: would become the job "web", as would "web"'),
        ("scale: 2", "  web-2: {image: app}", 'error 5 services.web-2: "web-2" clashes with a replica of "web"'),
        ("container_name: db", DB, 'error 4 services.web.container_name: "db" already resolves to "db"'),
        ("hostname: db", DB, 'warning 4 services.web.hostname: other services resolve this name to "db"'),
        (
            "ports: ['80:80']",
            "  db: {image: app, ports: ['80:81']}",
            'error 5 services.db.ports: port "80" is already published by "web"',
        ),
        ("", "networks: {default: {name: shared}}", "warning 5 networks.default.name: ignored: the network is private"),
        (
            "depends_on: {db: {condition: service_healthy}}",
            DB,
            "warning 4 services.web.depends_on.db: waits only for the start",
        ),
        (
            "depends_on: {db: {condition: service_started, restart: true}}",
            DB,
            "warning 4 services.web.depends_on.db.restart: ignored",
        ),
        ("security_opt: [label=disable]", "", 'warning 4 services.web.security_opt: "label=disable" is ignored'),
        ("links: [db]\nnetwork_mode: bridge", DB, "warning 4 services.web.links: has no host name"),
        (
            "build: {context: ., secrets: [a, b]}",
            "secrets: {a: {external: true}, b: {file: missing}}",
            "warning 4 services.web.build: ignored",
        ),
        ("scale: 0", DB, "warning 4 services.web.scale: the service is skipped"),
    ],
)
def test_services_that_affect_each_other_draw_a_finding(shop: Shop, keys: str, rest: str, expected: str) -> None:
    assert [finding[: len(expected)] for finding in findings(shop.service(keys, rest))] == [expected]


def test_long_names_are_shortened_and_stay_distinct(shop: Shop) -> None:
    services = "".join(f"  {'a' * 70}{end}: {{image: app, environment: [PASSWORD={end}]}}\n" for end in "bc")
    conversion = shop.convert(f"services:\n{services}")
    assert [finding.message[:15] for finding in conversion.findings] == ["becomes the job"] * 2
    assert [len(job["jobName"]) for job in conversion.document["spec"]["jobs"]] == [63, 63]
    assert [(len(key), value) for key, value in conversion.secret_values.items()] == [(63, "b"), (63, "c")]


@pytest.mark.parametrize(("required", "goal"), [("true", "completed"), ("false", "ended")])
def test_a_service_that_is_awaited_as_completed_runs_once(shop: Shop, required: str, goal: str) -> None:
    keys = f"depends_on: {{db: {{condition: service_completed_successfully, required: {required}}}}}"
    conversion = shop.service(keys, DB)
    assert fields(conversion) == {"after": {"db": goal}}
    assert fields(conversion, 1) == {"jobName": "db", "onRuntimeFailure": "drop"}


def test_a_rollout_waits_as_long_as_the_slowest_health_check(shop: Shop) -> None:
    conversion = shop.service("healthcheck: {test: check, start_period: 1h}")
    assert conversion.document["spec"]["update"] == {"readyTimeoutSeconds": 3780}


def test_a_project_without_an_active_service_is_an_error(shop: Shop) -> None:
    assert findings(shop.service("profiles: [debug]")) == [
        "error 1 services: there are no services to run",
        "warning 2 services.web: skipped; enable it with --profile debug",
    ]


def test_a_skipped_service_lists_every_profile_that_enables_it(shop: Shop) -> None:
    conversion = shop.service("profiles: [base]", "  app: {extends: web, profiles: [app]}")
    assert findings(conversion)[-1] == "warning 5 services.app: skipped; enable it with --profile base or --profile app"


def test_too_many_services_are_rejected_before_any_is_translated(shop: Shop) -> None:
    services = "services:\n" + "".join(f"  s{number}: {{image: x}}\n" for number in range(64))
    assert findings(shop.convert(f"{services}  last: {{image: x, ports: [80]}}")) == [
        "error 1 services: has 65 services, but the limit is 64; split the project"
    ]
    conversion = shop.convert(f"{services}  a: {{image: x, scale: 0}}\n  b: {{image: x, profiles: [debug]}}")
    assert not any(finding.is_error for finding in conversion.findings)


def test_a_placement_constraint_draws_a_warning_that_names_the_equivalent(shop: Shop) -> None:
    (warning,) = findings(shop.service("deploy: {placement: {constraints: [node.hostname==b]}}"))
    assert warning.startswith("warning 4 services.web.deploy.placement: ignored: ")
    assert "add `x-rmctl: {node: NAME}`" in warning


@pytest.mark.parametrize(
    "keys", ["restart: on-failure:3", "deploy: {restart_policy: {condition: on-failure, max_attempts: 3}}"]
)
def test_a_number_of_retries_makes_the_restart_limit_final(shop: Shop, keys: str) -> None:
    assert fields(shop.service(keys)) == {"maxRestartsPerHour": 3}


def test_sharing_a_services_network_draws_no_warning_about_the_implied_dependency(shop: Shop) -> None:
    (finding,) = findings(shop.service("network_mode: service:db", DB))
    assert finding.startswith('error 4 services.web.network_mode: "service:db" is not supported')


def test_the_rejection_of_a_shared_network_does_not_put_a_vpn_on_the_nodes_network(shop: Shop) -> None:
    (finding,) = findings(shop.service("network_mode: service:db", DB))
    assert "bypasses a VPN" in finding
    assert "network_mode: host" not in finding
