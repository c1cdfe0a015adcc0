"""The example provider for Hetzner Cloud, with the vendor's package and a mock of its API."""

from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.plugins.provider_process import ProviderProcess
from rmctl.controllers.providers.machines.cloud import CallFailed, tags_of
from rmctl.controllers.providers.machines.file_cloud import FileCloud
from rmctl.providers import Launch
from rmctl.testing import check_provider
from tests.support.cloud_sites import served
from tests.support.hetzner_api import TOKEN, HetznerApi

pytestmark = pytest.mark.slow
EXAMPLE = Path(__file__).parents[4] / "examples" / "18-providers" / "hetzner.py"
REQUEST = Launch(
    name="cloud-1", labels={"rmctl-fleet": "f"}, user_data="", region="fsn1", instance_type="cx23", image="debian-12"
)


@pytest.fixture
def api():
    return HetznerApi()


@pytest.fixture
def provider(api, tmp_path):
    (tmp_path / "token").write_text(TOKEN)
    with served(api) as endpoint:
        yield ProviderProcess(EXAMPLE, tmp_path / "token", {"endpoint": endpoint, "sshKeys": ["ops"]})


def test_the_example_passes_the_conformance_check(api, provider, tmp_path, capsys):
    (tmp_path / "server.toml").write_text(f"""
        members = "a-group-that-only-the-server-has"
        [providers.hetzner]
        file = "{EXAMPLE}"
        credentials = "token"
        region = "fsn1"
        options = {{endpoint = "{provider.options["endpoint"]}"}}
    """)
    bystander = api.add("database")
    check_provider(tmp_path / "server.toml", "hetzner", instance_type="cx23", image="debian-12", subnet="4711")
    assert capsys.readouterr().out.startswith("This launches a real cx23 instance")
    assert list(api.servers.values()) == [bystander]


def test_a_servers_launch_passes_hetzners_validation(api, provider):
    request = MachineRequest(
        node="cloud-0a1b2c3d",
        pool="cloud",
        tier="cheap",
        region="fsn1",
        instance_type="cx33",
        image="debian-12",
        security_groups=("38",),
    )
    tags = tags_of("0198c0de-0000-7000-8000-000000000001", "0198c0de-0000-7000-8000-000000000002:run/1", request)
    launched = FileCloud("hetzner", "fsn1", provider, float).launch("", request, tags)
    assert (launched.provider_id, launched.effect) == ("fsn1/100000001~00000002", tags["rmctl:effect"])


def test_a_listing_has_every_page_and_only_the_region(api, provider):
    own = [str(api.add(f"n{number}", labels={"rmctl-fleet": "f"})["id"]) for number in range(51)]
    api.add("elsewhere", "nbg1", labels={"rmctl-fleet": "f"})
    assert [instance.id for instance in provider.list_instances("fsn1")] == own


@pytest.mark.parametrize(
    ("code", "kind"),
    [("resource_unavailable", "NO_CAPACITY"), ("resource_limit_exceeded", "QUOTA"), ("server_error", "UNKNOWN")],
)
def test_an_error_is_a_refusal_only_if_nothing_happened(api, provider, code, kind):
    api.errors_before.append(code)
    with pytest.raises(CallFailed) as raised:
        provider.launch(REQUEST)
    assert raised.value.kind == kind


def test_a_launch_that_the_package_repeats_after_a_timeout_is_unknown(api, provider):
    api.errors_after.append("timeout")
    with pytest.raises(CallFailed, match="uniqueness_error") as raised:
        provider.launch(REQUEST)
    assert (raised.value.kind, len(api.servers)) == ("UNKNOWN", 1)


def test_a_locked_server_is_not_taken_for_deleted(api, provider):
    instance = provider.launch(replace(REQUEST, name="locked"))
    with pytest.raises(CallFailed, match="locked"):
        provider.terminate("fsn1", instance.id, force=True)
