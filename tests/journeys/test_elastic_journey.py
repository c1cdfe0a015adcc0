"""A fleet rents instances that really boot, uses them through an upgrade and their failures, and returns them all."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from tests.compatibility.releases import COMMITS, PREVIOUS
from tests.support.booting_hosts import BootingEc2, Host, Hosts, booting_hosts, node_of
from tests.support.cloud_sites import served
from tests.support.host_service import HostService
from tests.support.journeys import MARKS, Journey, a_journey, install_released_client, offer_libraries
from tests.support.waiting import until

pytestmark = MARKS
TIMEOUT_SECONDS = 900
CREDENTIAL = "of-the-test-7f3a9c51"
AGENTS = 'agents = ["10.77.0.1:7444"]\nagentAddress = "10.77.0.1:7444"\n'
PROVIDER = """\
[providers.lab]
file = "local_hosts.py"
credentials = "token"
region = "basement"
options = {{url = "{url}"}}
"""
AWS_LIBRARIES = ("boto3", "botocore", "jmespath", "python-dateutil", "s3transfer", "six", "urllib3")
SETUP = """\
echo ran >>/var/log/setups
install -d -o rmctl-agent /srv/cache
"""
BROKEN_SETUP = """\
grep ^RM_JOIN_TOKEN /var/lib/user-data
echo no such driver
exit 7
"""
SLOW_TO_STOP = "hostname; trap 'sleep 20; echo cleanly >/srv/cache/stopped; exit' TERM; sleep infinity & wait"
SET_UP = "rmctl setup root@a --config server.toml"
NEW_BUILD = "# a later build"
PID = "pgrep -f '^sleep infinity'"


@dataclass(frozen=True)
class Rental:
    """A fleet whose server is on the machine `a`, and the hosts that it launches."""

    journey: Journey
    hosts: Hosts
    tier: dict[str, Any]
    """The fields of a tier that depend on the cloud."""
    instance_type: str
    image: str
    region: str

    def run(self, script: str) -> str:
        return self.journey.run(script).out.strip()

    def peek(self, script: str) -> str:
        """Run a command quietly, for polling. Its output is empty if it fails."""
        return self.journey.site["laptop"].run("ops", script, timeout=TIMEOUT_SECONDS).out.strip()

    def field(self, resource: str, path: str) -> str:
        return self.peek(f"rmctl get {resource} -o 'jsonpath={{{path}}}'")

    def apply(self, kind: str, name: str, spec: dict[str, Any]) -> None:
        manifest = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.journey.run("rmctl apply -f -", json.dumps(manifest))

    def apply_pool(self, name: str, machine: dict[str, Any], **tier: Any) -> None:
        shape = {"instanceType": self.instance_type, "totalCapacity": 1, "totalCores": 1, "memoryMiB": 1024}
        tier |= {"name": "rented", "scaleOut": "elastic", "idleSeconds": 5, "machine": {"image": self.image, **machine}}
        tier |= {"candidateInstanceTypes": [shape | {"pricePerHour": 0.1}], **self.tier}
        self.apply("pool", name, {"tiers": [tier], "disruption": {"improve": ["outdated"], "quietSeconds": 0}})

    def apply_job(self, name: str, script: str = "exec sleep infinity", pool: str = "cloud", **fields: Any) -> None:
        """The job fills an instance."""
        requirements = {"requiredCapacity": 1, "requiredHostPorts": ["8302/tcp"]}
        job = {"jobName": "app", "command": ["sh", "-c", script], "requirements": requirements, **fields}
        self.apply("bundle", name, {"pool": pool, "jobs": [job]})

    def await_boot(self, count: int) -> Host:
        """Return the `count`th host, once its user data has run to the end. No later one may exist."""
        wait(lambda: self.hosts.live and len(self.hosts.launched) >= count)
        host = self.hosts.launched[count - 1]
        console = wait(lambda: self.hosts.live and host.console, lambda text: re.search("has joined|boot failed", text))
        assert console.splitlines()[-1] == "rmctl: the agent has joined"
        assert len(self.hosts.launched) == count
        return host

    def await_job(self, name: str, host: Host) -> None:
        job = f"job/{name}/app"
        wait(lambda: self.field(job, ".status.node} {.status.phase"), lambda now: now == f"{node_of(host)} running")

    def await_deletion(self, host: Host) -> None:
        wait(lambda: host not in self.hosts.live)

    def address(self, host: Host) -> str:
        return self.field(f"node/{node_of(host)}", ".status.address")

    def on(self, host: Host, script: str) -> str:
        return self.journey.site[host.name].ok("root", script)


def wait(read, predicate=bool):
    return until(read, predicate, timeout=TIMEOUT_SECONDS)


@contextmanager
def served_on_a(journey: Journey, api: Any) -> Iterator[str]:
    """Serve a cloud's API on the loopback address of the server's machine."""
    with ExitStack() as cleanup:
        with journey.site.inside("a"):
            endpoint = cleanup.enter_context(served(api))
        yield endpoint


def test_behind_the_mock_ec2() -> None:
    """The fleet starts on the previous release, so that the upgrade also changes the boot script."""
    with a_journey("a") as journey, booting_hosts(journey.site) as hosts:
        ec2 = BootingEc2(hosts)
        offer_libraries(journey.site, *AWS_LIBRARIES)
        old_programs = install_released_client(journey.site, COMMITS[PREVIOUS])
        with served_on_a(journey, ec2) as endpoint:
            keys = f"[default]\naws_access_key_id = test\naws_secret_access_key = {CREDENTIAL}\n"
            journey.run("cat >keys", keys)
            aws = f'[aws]\nregion = "eu-central-1"\ncredentials = "keys"\nendpoint = "{endpoint}"\n'
            journey.run(f"cat >server.toml; PATH={old_programs}:$PATH; {SET_UP}", AGENTS + aws)
            tier = {"kind": "aws", "zones": ["eu-central-1a"], "launchMode": "spot"}
            rental = Rental(journey, hosts, tier, "m5.large", "ami-12c6146b", "eu-central-1")

            first = run_a_job(rental)
            upgrade_the_server(rental, first)
            ec2.lose_next_launch_response()
            spare = use_a_hot_spare(rental)
            assert not ec2.world.faults["launch"]
            reboot(rental, spare)
            first.metadata.interrupt(f"{datetime.now(UTC) + timedelta(minutes=2):%FT%TZ}")
            lose_an_instance(rental, first, spare)
            fail_a_setup(rental)
            return_every_instance(rental)
            assert ec2.world.live_instances == []


def test_behind_a_provider_file() -> None:
    with a_journey("a") as journey, booting_hosts(journey.site) as hosts:
        service = HostService(hosts, CREDENTIAL)
        with served_on_a(journey, service.app) as url:
            journey.run("cp /srv/checkout/examples/18-providers/local_hosts.py .; cat >token", f"{CREDENTIAL}\n")
            journey.run(f"cat >server.toml; {SET_UP}", AGENTS + PROVIDER.format(url=url))
            rental = Rental(journey, hosts, {"kind": "lab"}, "small", "debian-12", "basement")

            first = run_a_job(rental)
            upgrade_the_server(rental, first)
            service.loses_next_response = True
            spare = use_a_hot_spare(rental)
            assert not service.loses_next_response
            reboot(rental, spare)
            rental.run(f"rmctl drain {node_of(first)} --force --timeout 1s --reason 'to cut its power'")
            lose_an_instance(rental, first, spare)
            fail_a_setup(rental)
            throttle_a_launch(rental, service)
            return_every_instance(rental)
            check_the_provider(rental)


def run_a_job(rental: Rental) -> Host:
    rental.apply_pool(
        "cloud", {"install": {"url": "server"}, "setup": SETUP}, provisionTimeoutMs=1000 * TIMEOUT_SECONDS
    )
    rental.apply_job("web", SLOW_TO_STOP, stopGraceSeconds=60)
    host = rental.await_boot(1)
    rental.await_job("web", host)
    assert rental.run("rmctl logs web/app") == host.name
    assert rental.run("rmctl exec web/app -- id -un") == "rmctl-agent"
    return host


def upgrade_the_server(rental: Rental, host: Host) -> None:
    before = rental.address(host), rental.on(host, PID)
    site = rental.journey.site
    clients = (site.disk("laptop") / "opt/client", site.shared / "client")  # the second is that of RMCTL_QUICK
    (package,) = (path for client in clients for path in client.glob("lib/*/site-packages/rmctl/__init__.py"))
    package.write_text(f"{package.read_text()}{NEW_BUILD}\n")
    rental.run("rmctl setup root@a")
    wait(lambda: rental.peek("rmctl exec web/app -- hostname") == host.name)
    assert "no instance is outdated" in rental.run("rmctl plan --improve cloud")
    assert (rental.address(host), rental.on(host, PID)) == before
    assert rental.hosts.launched == [host]


def use_a_hot_spare(rental: Rental) -> Host:
    """Let a job take a spare, and return the spare's replacement."""
    shape = {"instanceType": rental.instance_type, "region": rental.region}
    rental.apply("spare-pool", "cloud", {"pool": "cloud", "targetCount": 1, "shape": shape})
    spare = rental.await_boot(2)
    rental.run(f"rmctl wait spare-pool/cloud --timeout {TIMEOUT_SECONDS}s")
    assert rental.hosts.live[1:] == [spare]
    assert NEW_BUILD in rental.on(spare, "cat /opt/rmctl/lib/*/site-packages/rmctl/__init__.py")
    assert rental.address(spare) == f"10.77.0.{spare.number}"

    rental.apply_job("api")
    rental.await_job("api", spare)
    return rental.await_boot(3)


def reboot(rental: Rental, host: Host) -> None:
    settings = rental.on(host, "cat /etc/rmctl/agent.env")
    rental.hosts.reboot(host)
    wait(lambda: host.console, lambda text: text.endswith("rmctl: this instance is already set up\n"))
    wait(lambda: rental.on(host, "journalctl -u rmctl-agent -o cat"), lambda log: "rmctl agent ready" in log)
    rental.run(f"rmctl wait node/{node_of(host)} spare-pool/cloud")
    assert rental.on(host, "cat /etc/rmctl/agent.env") == settings
    assert host.read("/var/log/setups") == "ran\n"


def lose_an_instance(rental: Rental, host: Host, spare: Host) -> None:
    """Follow `web` from an instance that is being drained to the spare."""
    rental.await_job("web", spare)
    rental.await_deletion(host)
    assert host.read("/srv/cache/stopped") == "cleanly\n"
    assert rental.run("rmctl exec web/app -- hostname") == spare.name


def fail_a_setup(rental: Rental) -> None:
    """This tier installs nothing, so that its console is complete long before its short timeout."""
    rental.apply_pool("broken", {"setup": BROKEN_SETUP}, maxNodes=1, provisionTimeoutMs=40_000, startupGraceMs=50_000)
    rental.apply_job("doomed", pool="broken")
    failure = "boot failed while running machine.setup: it exited with status 7"
    wait(lambda: rental.peek("rmctl why job/doomed/app"), lambda text: failure in text)
    report = rental.run("rmctl why job/doomed/app")
    assert "no such driver" in report
    assert "RM_JOIN_TOKEN=" in report
    assert_no_secrets(rental, report)


def throttle_a_launch(rental: Rental, service: HostService) -> None:
    service.throttles_launches = True
    rental.apply_pool("busy", {}, provisionTimeoutMs=40_000, startupGraceMs=50_000)
    rental.apply_job("late", pool="busy")
    wait(lambda: rental.peek("rmctl why job/late/app"), lambda text: "too many requests" in text)
    assert_no_secrets(rental, rental.run("rmctl why job/late/app"))
    rental.run("rmctl delete bundle/late")
    service.throttles_launches = False


def return_every_instance(rental: Rental) -> None:
    rental.run("rmctl delete spare-pool/cloud $(rmctl get bundles -o name)")
    wait(lambda: rental.hosts.live, lambda live: live == [])
    wait(lambda: rental.peek("rmctl get nodes -o name"), lambda nodes: nodes == "node/a")
    assert rental.run("rmctl audit capacity") == "no differences"
    assert rental.hosts.live == []
    assert_no_secrets(rental)


def check_the_provider(rental: Rental) -> None:
    """The check runs on the server's machine, because only that one reaches the API."""
    count = len(rental.hosts.launched)
    arguments = f'"/etc/rmctl/server.toml", "lab", instance_type="{rental.instance_type}", image="{rental.image}"'
    check = f"from rmctl.testing import check_provider; check_provider({arguments})"
    output = rental.journey.run("/opt/rmctl/bin/python -", check, user="root", machine="a").out
    assert output.startswith("This launches a real")
    assert (len(rental.hosts.launched), rental.hosts.live) == (count + 2, [])


def assert_no_secrets(rental: Rental, *texts: str) -> None:
    tokens = [re.findall(r"(?m)^RM_JOIN_TOKEN=([^.]+)\.", host.user_data)[0] for host in rental.hosts.launched]
    journal = rental.journey.site["a"].ok("root", "journalctl --no-pager --all -o cat")
    assert "Traceback" not in journal
    kinds = "pools,nodes,spare-pools,bundles,jobs,drains"
    statuses = rental.journey.site["laptop"].ok(
        "ops", f"rmctl get {kinds} --all -o json && rmctl events --limit 10000 -o json"
    )
    secrets = re.compile("|".join((CREDENTIAL, *tokens, "RM_JOIN_TOKEN=[0-9a-f]")))
    assert [line for text in (journal, statuses, *texts) for line in text.splitlines() if secrets.search(line)] == []
