"""Cloud provider settings: errors name what is missing and never reveal a secret."""

from __future__ import annotations

import re
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.server.clouds import check_agent_address, connect, drivers
from rmctl.cli.server.settings import ServerSettings
from rmctl.cli.setup.inputs import read_settings
from rmctl.controllers.providers.agent_driver import AgentDriver
from rmctl.controllers.providers.certificates import CertificateDriver
from rmctl.controllers.providers.elastic_ips import ElasticIpDriver
from rmctl.controllers.providers.message_delivery import MessageDriver
from rmctl.controllers.registry import WATCHES
from rmctl.resources.extras import install_hint
from rmctl.resources.kinds.cloud_traits import EFFECT_PROVIDERS
from rmctl.resources.kinds.pool import Tier
from rmctl.resources.kinds.tier_rules import tier_findings
from rmctl.resources.validation import Invalid, parse
from rmctl.store import effects
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock


def connected(**tables: Any) -> list[str]:
    """Return the names of the configured providers, or the error message."""
    try:
        return [cloud.provider for cloud in connect(parse(ServerSettings, {"data": "data", **tables}, path="settings"))]
    except Invalid as invalid:
        return [str(invalid)]


def test_only_configured_clouds_are_connected(tmp_path: Path) -> None:
    (tmp_path / "aws").write_text("[rmctl]\naws_access_key_id = a\naws_secret_access_key = b\n")
    aws = {"region": "eu-central-1", "profile": "rmctl", "credentials": str(tmp_path / "aws")}
    assert (connected(), connected(aws=aws)) == ([], ["aws"])


@pytest.mark.parametrize("name", ["boto3", "oci"])
def test_a_missing_sdk_is_reported_with_the_install_command(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    table = {"boto3": "aws", "oci": "oci"}[name]
    monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.delitem(sys.modules, f"rmctl.controllers.providers.machines.{table}", raising=False)
    chosen = {"aws": {"aws": {}}, "oci": {"oci": {"compartment": "c"}}}[table]
    message = f"{name} is not installed; {install_hint(table)}"
    assert connected(**chosen) == [f"settings.{table}: {message}"]


def test_a_missing_profile_is_reported(tmp_path: Path) -> None:
    config = tmp_path / "config"
    oci = {"compartment": "c", "config": str(config)}
    assert connected(aws={"profile": "nobody", "credentials": str(config)}) == [
        "settings.aws: The config profile (nobody) could not be found"
    ]
    assert connected(oci=oci) == [f"settings.oci: {config} does not exist"]
    config.write_text("[DEFAULT]\nuser = ocid1.user.oc1..a\n")
    assert connected(oci={**oci, "profile": "nobody"}) == [f"settings.oci: {config} has no profile nobody"]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "settings.agents: required for cloud instances; set it to a HOST:PORT that their agents can reach"),
        (
            {"agents": ["0.0.0.0:7443"]},
            'settings.agentAddress: new instances cannot connect to "0.0.0.0:7443"; use the host name of this server',
        ),
        (
            {"agents": ["127.0.0.1:7443"], "agentAddress": "tls://a.invalid:1"},
            'settings.agentAddress: "tls://a.invalid:1" requires TLS, but no address in agents uses TLS',
        ),
        ({"agents": ["0.0.0.0:7443"], "agentAddress": "tls://manager.invalid:7443"}, None),
        ({"agents": ["manager.invalid:7443"]}, None),
        ({"agentAddress": "unix:/run/agents.sock"}, None),
    ],
)
def test_an_agent_address_that_new_instances_cannot_reach_is_rejected(
    settings: dict[str, Any], message: str | None
) -> None:
    parsed = parse(ServerSettings, {"data": "data", **settings}, path="settings")
    with nullcontext() if message is None else pytest.raises(Invalid, match=f"^{re.escape(message)}$"):
        check_agent_address(parsed)


def test_an_instance_role_and_a_profile_are_mutually_exclusive() -> None:
    message = "metadata uses the instance role, and cannot be combined with profile or credentials"
    assert connected(aws={"profile": "rmctl", "metadata": "http://127.0.0.1:1"}) == [f"settings.aws: {message}"]
    (message,) = connected(aws={"metadata": "no address"})
    assert message == "settings.aws: Invalid endpoint EC2 Instance Metadata endpoint: no address"


def test_errors_do_not_quote_an_invalid_config_file(tmp_path: Path) -> None:
    config = tmp_path / "config"
    config.write_text("the-key-itself\n")
    assert connected(oci={"compartment": "c", "config": str(config)}) == [
        f"settings.oci: {config} is not a valid OCI configuration file"
    ]
    config.write_text("[DEFAULT]\nuser = the-key-itself\n")
    (message,) = connected(oci={"compartment": "c", "config": str(config)})
    assert "the-key-itself" not in message
    config.write_text("[DEFAULT]\nauthentication_type = instance_principal\n")
    (message,) = connected(oci={"compartment": "c", "config": str(config)})
    assert message.startswith("settings.oci: authentication_type is not supported")


def test_the_fleet_name_is_stable_and_unique_per_store(tmp_path: Path) -> None:
    """The server finds its cloud instances by this name, even after a restart."""
    clock = FakeClock()
    clouds = connect(parse(ServerSettings, {"data": "data", "aws": {}}, path="settings"))
    fleets = []
    for directory in ("one", "one", "two"):
        store = Store.open(tmp_path / directory, clock, WATCHES)
        (driver,) = drivers(clouds, store, clock, str)
        fleets.append(driver.fleet)
        store.close()
    assert fleets[0] == fleets[1] != fleets[2]


@pytest.mark.parametrize("name", ["aws", "agent", "agents", "addresses", "definition", "local-servers", "My Cloud"])
def test_a_provider_file_cannot_take_a_reserved_or_invalid_name(name: str) -> None:
    (message,) = connected(providers={name: {"file": __file__}})
    assert f'the name "{name}"' in message


def test_every_driver_that_is_no_cloud_has_a_reserved_name() -> None:
    drivers = (AgentDriver, CertificateDriver, ElasticIpDriver, MessageDriver)
    assert sorted([*(driver.provider for driver in drivers), effects.DEFINITION]) == list(EFFECT_PROVIDERS)


def test_a_provider_file_must_exist_but_is_not_imported_when_the_server_starts(tmp_path: Path) -> None:
    table = {"file": str(tmp_path / "mine.py")}
    assert connected(providers={"mine": table}) == [
        f'settings.providers.mine.file: "{tmp_path}/mine.py" is not a readable file'
    ]
    (tmp_path / "mine.py").write_text("import absent_sdk")
    assert connected(providers={"mine": table}) == ["mine"]


def test_setup_sends_a_provider_file_with_its_credentials(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("source")
    (tmp_path / "token").write_text("secret")
    (tmp_path / "server.toml").write_text('providers.mine = {file = "mine.py", credentials = "token"}')
    sent = read_settings(tmp_path / "server.toml")
    assert {key: sent.files[path] for key, path in sent.values["providers"]["mine"].items()} == {
        "file": "source",
        "credentials": "secret",
    }


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"instanceTypes": ["cx*"]}, "instanceTypes"),
        ({"launchMode": "reserved"}, "launchMode"),
        ({"rootVolume": {"sizeGiB": 80, "type": "gp3"}}, "rootVolume.type"),
        ({"machine": {"stockImage": "debian-12"}}, "machine.stockImage"),
        ({"machine": {"image": "i", "instanceProfile": "p"}}, "machine.instanceProfile"),
        ({"machine": {"image": "i", "subnets": ["a", "b"]}}, "machine.subnets[1]"),
        ({"machine": {"image": "i", "tags": {"rmctl-uid": "x"}}}, "machine.tags"),
    ],
)
def test_a_tier_of_a_provider_file_refuses_what_the_file_would_not_receive(fields: Any, field: str) -> None:
    tier = Tier.model_validate({"name": "t", "kind": "mine", "scaleOut": "elastic", **fields})
    assert [finding.field for finding in tier_findings(tier)] == [field]
