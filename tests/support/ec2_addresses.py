"""moto's Elastic IPs, with the rules for network interfaces that EC2 has and moto lacks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from moto import mock_aws
from moto.ec2.exceptions import EC2ClientError
from moto.ec2.models.elastic_ip_addresses import ElasticAddressBackend


@contextmanager
def strict_addresses() -> Iterator[None]:
    """An instance ID needs exactly one interface, and an interface's address is listed under its instance."""
    associate = ElasticAddressBackend.associate_address

    def associate_strictly(backend: Any, instance: Any = None, eni: Any = None, **others: Any) -> Any:
        if instance is not None and len(instance.nics) != 1:
            raise EC2ClientError("InvalidInstanceID", f"{instance.id} has several interfaces; specify one of them")
        return associate(backend, instance or eni.instance, eni, **others)

    with mock_aws(), patch.object(ElasticAddressBackend, "associate_address", associate_strictly):
        yield
