"""The documented IAM policy and the stock image names match the calls that the server makes."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from rmctl.controllers.cloud.provider_requests import terminate_effect
from rmctl.controllers.providers.machines.aws_catalog import STOCK_PARAMETERS, AwsCatalog
from rmctl.controllers.providers.machines.catalog_fetch import look_up
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.controllers.providers.machines.oci_catalog import STOCK_SYSTEMS
from rmctl.resources.kinds.cloud_traits import BUILT_IN
from rmctl.resources.kinds.pool import LaunchTemplate, Machine, RootVolume
from rmctl.resources.tier_catalog import CatalogQuery, TierCatalog
from tests.architecture.tree import ROOT
from tests.support.catalog_sites import REGION, CatalogEc2
from tests.support.cloud_sites import Reservation
from tests.support.cloud_stage import cloud_stage, clouds_in

PAGE = ROOT / "docs" / "reference" / "cloud-rules.md"


def test_the_policy_allows_exactly_the_calls_that_the_server_makes(tmp_path: Path) -> None:
    """Tagging at launch requires `CreateTags`, although it is never called separately."""
    from moto.iam.policy_validation import IAMPolicyDocumentValidator  # after the sites have configured moto

    policy = PAGE.read_text(encoding="utf-8").partition("```json")[2].partition("```")[0]
    IAMPolicyDocumentValidator(policy).validate()
    statements = [statement["Action"] for statement in json.loads(policy)["Statement"]]
    allowed = {action for actions in statements for action in ([actions] if isinstance(actions, str) else actions)}
    with clouds_in(tmp_path) as clouds, cloud_stage("aws", tmp_path, clouds) as stage:
        site = clouds.proxies["aws"].site = CatalogEc2(stage.clock)
        cloud = clouds.client("aws")
        stage.launch(launch_mode="spot", root_volume=RootVolume(size_gib=40))
        instance = stage.finish().external_ref or ""
        cloud.console_output(REGION, instance.partition("/")[2])
        stage.record_effect(terminate_effect("aws", 1, "m1", instance))
        stage.finish("terminate/1")
        stage.driver.list_fleets(REGION)
        site.reservations["cr-1"] = Reservation("m5.large", f"{REGION}a", expired=True)
        for request in (
            stage.request(launch_template=LaunchTemplate(id="lt-1", version=1)),
            stage.request(launch_mode="reserved", capacity_reservation="cr-1"),
        ):
            with suppress(CallFailed):
                cloud.launch("token", request, {"Name": "m2"})
        for spot in (False, True):
            fields = {"patterns": ("m6i.large",), "subnets": ("subnet-1",), "image": "debian-12", "machine": Machine()}
            query = CatalogQuery(provider="aws", region=REGION, spot=spot, **fields)
            look_up(AwsCatalog(cloud), query, TierCatalog(), stage.clock.time)
    assert allowed == {*site.actions, "ec2:CreateTags"}


def test_every_stock_image_that_is_accepted_can_be_resolved() -> None:
    accepted = {name: traits.stock_images for name, traits in BUILT_IN.items()}
    assert accepted == {"aws": tuple(STOCK_PARAMETERS), "oci": tuple(STOCK_SYSTEMS)}
