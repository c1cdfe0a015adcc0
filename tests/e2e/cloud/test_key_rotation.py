"""A rotated cloud key is read without a restart, and a pool reports an audit that its provider refuses."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.server import clouds as configured
from rmctl.cli.server.settings import Aws, OciSettings
from rmctl.controllers.providers.machines.cloud import CallFailed, Cloud
from rmctl.resources.status.health import health_of
from rmctl.resources.status.incidents import state_of
from tests.support.builders import POOL
from tests.support.cloud_fleet import CloudFleet, cloud_fleet
from tests.support.cloud_sites import OCI_NOT_AUTHORIZED, ec2_error, served
from tests.support.cloud_stage import REGIONS, private_key
from tests.support.failover_bundle import first_alert

OLD, NEW = (":".join([byte] * 16) for byte in ("aa", "bb"))


class Account:
    """A provider's endpoint, which accepts a single key, and the server's files for it."""

    def __init__(self, provider: str, directory: Path) -> None:
        self.provider = provider
        self.file = directory / "credentials"
        self.valid_key = OLD
        self.proxies = {provider: self}
        self.site: Any = None
        self.endpoint = ""
        self.write_key(OLD)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Any:
        if self.valid_key not in environ["HTTP_AUTHORIZATION"]:
            self.site.canned_replies.append(self.site.refusal(CallFailed("CREDENTIALS", "unknown key")))
        return self.site(environ, start_response)

    def write_key(self, key: str) -> None:
        if self.provider == "aws":
            self.file.write_text(f"[fleet]\naws_access_key_id = {key}\naws_secret_access_key = secret\n")
            return
        pem = self.file.with_suffix(".pem")
        pem.write_text(private_key() + "OCI_API_KEY")
        identity = "user = ocid1.user.oc1..tests\ntenancy = ocid1.tenancy.oc1..tests"
        self.file.write_text(f"[fleet]\n{identity}\nregion = {REGIONS['oci']}\nfingerprint = {key}\nkey_file = {pem}\n")

    def client(self, provider: str) -> Cloud:
        common = {"profile": "fleet", "endpoint": self.endpoint}
        if provider == "aws":
            return configured._aws(Aws(region=REGIONS["aws"], credentials=str(self.file), **common))
        return configured._oci(OciSettings(config=str(self.file), compartment="c", **common))


@pytest.fixture(params=["aws", "oci"])
def account(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Account]:
    account = Account(request.param, tmp_path)
    with served(account) as account.endpoint:
        yield account


@pytest.fixture
def fleet(account: Any, tmp_path: Path) -> Iterator[CloudFleet]:
    """The server has used its key, and is about to launch an instance."""
    with cloud_fleet(tmp_path, account, account.provider) as fleet:
        assert fleet.audit.settle() == ()
        fleet.deploy(fleet.tier("spot"))
        yield fleet


def verdict_after_audit(fleet: CloudFleet) -> str:
    fleet.audit.settle()
    return health_of(fleet.get(POOL)).reason


def test_a_launch_that_meets_the_revoked_key_is_retried_with_the_new_one(account, fleet):
    account.write_key(NEW)
    account.valid_key = NEW
    fleet.run(30, fleet.is_running)
    assert fleet.degraded() is None
    assert len(fleet.launched()) == 1


def test_a_key_is_used_for_as_long_as_it_works(account, fleet):
    account.write_key(NEW)
    assert fleet.audit.settle() == ()
    account.valid_key = NEW
    assert verdict_after_audit(fleet) == "HasCapacity"
    assert fleet.audit.settle() == ()


def test_a_revoked_key_is_a_problem_until_it_is_replaced(account, fleet):
    fleet.run(30, fleet.is_running)
    fleet.apply("pool/own", {"tiers": [{"name": "own", "kind": "local-servers", "scaleOut": "fixed"}]})
    account.valid_key = NEW
    assert verdict_after_audit(fleet) == "AuditRefused"
    assert state_of(fleet.get(POOL), fleet.clock.time).is_problem
    assert first_alert(fleet, "pool/local")[0] == "AuditRefused"
    assert f"renew the credentials that the server's [{account.provider}] settings name" in fleet.text(POOL)
    assert fleet.condition("pool/own", "AuditRefused") is None

    account.file.write_text("half a secr")
    assert verdict_after_audit(fleet) == "AuditRefused"
    account.file.unlink()
    assert verdict_after_audit(fleet) == "AuditRefused"
    account.write_key(NEW)
    assert verdict_after_audit(fleet) == "HasCapacity"


def test_a_key_that_may_not_list_still_launches_and_an_outage_changes_no_verdict(account, fleet):
    call, denied = {
        "aws": ("DescribeInstances", ec2_error(403, "UnauthorizedOperation", "denied")),
        "oci": ("GET", OCI_NOT_AUTHORIZED),
    }[account.provider]
    outage = fleet.site.refusal(CallFailed("UNKNOWN", "down"))
    for reply, verdict in ((outage, "HasCapacity"), (denied, "AuditRefused"), (outage, "AuditRefused")):
        fleet.site.errors[call] = reply
        assert verdict_after_audit(fleet) == verdict
    fleet.site.errors[call] = denied
    fleet.run(30, fleet.is_running)
    assert fleet.degraded() is None
    fleet.site.errors.clear()
    assert verdict_after_audit(fleet) == "HasCapacity"
