"""The driver that associates Elastic IPs."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import boto3
import pytest

from rmctl.controllers.providers.elastic_ips import ElasticIpDriver
from rmctl.resources.records.effect import Applied
from tests.support.ec2_addresses import strict_addresses

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("devices", [(0,), (1, 0, 2)])
def test_the_address_goes_to_the_primary_interface_once(devices):
    with strict_addresses():
        ec2 = boto3.session.Session("key", "secret", region_name="eu-west-1").client("ec2")
        subnet = ec2.describe_subnets()["Subnets"][0]["SubnetId"]
        interfaces = {
            index: ec2.create_network_interface(SubnetId=subnet)["NetworkInterface"]["NetworkInterfaceId"]
            for index in devices
        }
        attached = [{"DeviceIndex": index, "NetworkInterfaceId": name} for index, name in interfaces.items()]
        launched = ec2.run_instances(ImageId="ami-12c6146b", MinCount=1, MaxCount=1, NetworkInterfaces=attached)
        instance = launched["Instances"][0]["InstanceId"]
        allocation = ec2.allocate_address(Domain="vpc")["AllocationId"]
        request = {"region": "eu-west-1", "allocation": allocation, "instance": instance}
        driver, addresses = ElasticIpDriver(lambda *_: nullcontext(ec2)), []
        for attempts in (1, 2):
            assert driver.apply(SimpleNamespace(request=request, attempts=attempts)) == Applied(instance)
            addresses += ec2.describe_addresses()["Addresses"]
        assert (addresses[0]["NetworkInterfaceId"], addresses[0]) == (interfaces[0], addresses[1])
