"""A server on EC2 uses its instance role's credentials, but only if it is configured to."""

from __future__ import annotations

import json
from typing import Any

import pytest

from rmctl.controllers.providers.machines.aws import Aws
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.controllers.runtime.environment import Threads
from tests.support.cloud_sites import Ec2, Reply, served
from tests.support.metadata_service import metadata_service

ROLES = "/latest/meta-data/iam/security-credentials/"
KEYS = {"AccessKeyId": "KEY-OF-THE-ROLE", "SecretAccessKey": "secret", "Token": "session"}


class Signed(Ec2):
    """Records the Authorization header of the latest request."""

    def handle(self, environ: dict[str, Any], body: bytes) -> Reply:
        self.signed = environ["HTTP_AUTHORIZATION"]
        return super().handle(environ, body)


def test_calls_are_signed_with_the_instance_roles_credentials() -> None:
    site = Signed(Threads())
    with served(site) as endpoint, metadata_service() as service:
        service.pages[ROLES] = b"fleet"
        service.pages[f"{ROLES}fleet"] = json.dumps({**KEYS, "Expiration": "2099-01-01T00:00:00Z"}).encode()
        assert Aws(region="eu-central-1", endpoint=endpoint, metadata=service.url).list_all("eu-central-1", {}) == ()
    assert "Credential=KEY-OF-THE-ROLE/" in site.signed


def test_a_missing_instance_role_is_a_credentials_error() -> None:
    with served(Ec2(Threads())) as endpoint, metadata_service() as service:
        cloud = Aws(region="eu-central-1", endpoint=endpoint, metadata=service.url)
        with pytest.raises(CallFailed, match="the server has no credentials") as failed:
            cloud.list_all("eu-central-1", {})
    assert failed.value.kind == "CREDENTIALS"
