"""Values that are rejected in new manifests but remain valid in stored resources."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.manifest_rules import new_value_errors
from rmctl.resources.kinds.node import NodeSpec
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.kinds.reservation import ReservationSpec
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.labels import VALUE_RULE
from rmctl.resources.names import LABEL_RULE
from tests.support.builders import a_bundle, a_job_entry, a_pool

FIELDS = {"runAs": "nobody"}


def bundle(*entries: dict[str, Any]) -> BundleSpec:
    return BundleSpec.model_validate(a_bundle(*entries))


@pytest.mark.parametrize(
    ("field", "remedy"),
    [
        ("runAs", "remove the field, or run the agent as this user"),
    ],
)
def test_an_unsupported_field_is_rejected_with_an_alternative(field: str, remedy: str) -> None:
    (error,) = new_value_errors(bundle(a_job_entry("web"), a_job_entry("tidy", **{field: FIELDS[field]})))
    assert (error.path, error.message.partition("; ")[2]) == (f"spec.jobs[1].{field}", remedy)


def test_an_unsupported_field_is_rejected_in_a_template() -> None:
    spec = TemplateSpec.model_validate({"runAs": "nobody"})
    assert [error.path for error in new_value_errors(spec)] == ["spec.runAs"]
    assert new_value_errors(spec, spec) == []


def test_an_unsupported_field_is_accepted_only_with_its_stored_value() -> None:
    stored = bundle(a_job_entry("tidy", **FIELDS))
    assert new_value_errors(bundle(a_job_entry("first"), a_job_entry("tidy", **FIELDS)), stored) == []
    changed = bundle(a_job_entry("tidy", **{**FIELDS, "runAs": "root"}), a_job_entry("copy", runAs="nobody"))
    assert [error.path for error in new_value_errors(changed, stored)] == ["spec.jobs[0].runAs", "spec.jobs[1].runAs"]


@pytest.mark.parametrize(
    ("fields", "path"),
    [
        ({"command": ["sh", "-c", "echo ${HOME}"]}, "command[2]"),
        ({"env": {"LEVEL": "${HOME}"}}, "env.LEVEL"),
        ({"readiness": {"exec": ["check", "${HOME}"]}}, "readiness.exec[1]"),
        ({"liveness": {"http": "/${HOME}"}}, "liveness.http"),
    ],
)
def test_a_shell_variable_is_rejected_wherever_references_are_substituted(fields: dict[str, Any], path: str) -> None:
    job = bundle(a_job_entry(**fields))
    (error,) = new_value_errors(job)
    assert error.path == f"spec.jobs[0].{path}"
    assert error.message.startswith("unknown reference ${HOME}: ")
    assert error.message.endswith("; use $${HOME} to pass it through literally")
    assert new_value_errors(job, job) == []


def test_known_and_escaped_references_are_accepted() -> None:
    command = ["serve", "${node.address}", "${param.rate}", "$${HOME}", "$HOME", "${"]
    assert new_value_errors(bundle(a_job_entry(command=command))) == []


@pytest.mark.parametrize("text", ["", "a\nb"])
def test_taint_values_and_tenants_must_be_non_empty_single_lines(text: str) -> None:
    node = NodeSpec.model_validate({"pool": "local", "taints": [{"key": "dedicated", "value": text}]})
    assert [error.path for error in new_value_errors(node)] == ["spec.taints[0].value"]
    assert new_value_errors(node, node) == []
    reservation = ReservationSpec.model_validate({"pool": "local", "wholeNode": True, "tenant": text, "holder": "a"})
    assert [error.path for error in new_value_errors(reservation)] == ["spec.tenant"]


def test_an_idempotency_key_must_be_a_single_line() -> None:
    reservation = ReservationSpec.model_validate({"pool": "local", "wholeNode": True, "idempotencyKey": "a\nb"})
    (error,) = new_value_errors(reservation)
    assert str(error) == "spec.idempotencyKey: control characters are not allowed"


MACHINE = {"image": "ami-1"}
TYPE = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2}
OWN = {"name": "own", "kind": "local-servers", "scaleOut": "fixed"}
TIER = {
    "name": "spot",
    "kind": "aws",
    "scaleOut": "elastic",
    "region": "eu-central-1",
    "zones": ["eu-central-1a", "eu-central-1b"],
    "rootVolume": {"sizeGiB": 20},
    "machine": {**MACHINE, "subnets": ["subnet-1"], "securityGroups": ["sg-1"], "tags": {"team": "video"}},
    "candidateInstanceTypes": [TYPE, {**TYPE, "instanceType": "m5.xlarge", "capabilities": ["nvenc"]}],
}
NAME = "expected a name without spaces, got"


def pool(*tiers: dict[str, Any]) -> PoolSpec:
    return PoolSpec.model_validate(a_pool(tiers=list(tiers)))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "Spot Tier/ü"}, f'name: {LABEL_RULE}, got "Spot Tier/ü"'),
        ({"region": "eu central"}, f'region: {NAME} "eu central"'),
        ({"region": ""}, f'region: {NAME} ""'),
        ({"zones": [""]}, f'zones[0]: {NAME} ""'),
        ({"zones": ["a", "b", "a"]}, 'zones[2]: duplicate value "a"'),
        ({"machine": {"image": ""}}, f'machine.image: {NAME} ""'),
        ({"machine": {"image": "my image"}}, f'machine.image: {NAME} "my image"'),
        ({"machine": {**MACHINE, "securityGroups": [""]}}, f'machine.securityGroups[0]: {NAME} ""'),
        ({"machine": {**MACHINE, "subnets": ["s", "s"]}}, 'machine.subnets[1]: duplicate value "s"'),
        ({"machine": {**MACHINE, "instanceProfile": ""}}, f'machine.instanceProfile: {NAME} ""'),
        ({"machine": {**MACHINE, "labels": {"disk": "a b"}}}, f'machine.labels: {VALUE_RULE}, got "disk=a b"'),
        (
            {"machine": {**MACHINE, "labels": {"rmctl/x": "1"}}},
            'machine.labels: the rmctl/ prefix is reserved for system labels, got "rmctl/x=1"',
        ),
        ({"machine": {**MACHINE, "tags": {"": "x"}}}, "machine.tags: keys must not be empty"),
        (
            {"machine": {**MACHINE, "tags": {"AWS:x": "1"}}},
            'machine.tags: "AWS:x" is reserved: tags that begin with aws: are set by AWS',
        ),
        (
            {"rootVolume": {"sizeGiB": 20, "type": "floppy"}},
            'rootVolume.type: "floppy" is not one of gp3, gp2, io2, io1, standard',
        ),
        (
            {"candidateInstanceTypes": [{**TYPE, "instanceType": ""}]},
            f'candidateInstanceTypes[0].instanceType: {NAME} ""',
        ),
        (
            {"candidateInstanceTypes": [TYPE, TYPE]},
            'candidateInstanceTypes[1].instanceType: duplicate instance type "m5.large"',
        ),
        (
            {"candidateInstanceTypes": [{**TYPE, "capabilities": ["Big GPU"]}]},
            f'candidateInstanceTypes[0].capabilities[0]: {LABEL_RULE}, got "Big GPU"',
        ),
    ],
)
def test_an_invalid_tier_is_rejected_unless_already_stored(fields: dict[str, Any], message: str) -> None:
    bad = pool(OWN, {**TIER, **fields})
    assert [str(error) for error in new_value_errors(bad)] == [f"spec.tiers[1].{message}"]
    assert [str(error) for error in new_value_errors(bad, pool(OWN))] == [f"spec.tiers[1].{message}"]
    assert new_value_errors(pool({**TIER, **fields, "maxNodes": 2}, OWN), bad) == []


def test_tiers_of_all_kinds_are_accepted() -> None:
    machine = {"image": "ocid1.image.oc1.eu-frankfurt-1.aaaa", "tags": {"aws:x": "1"}}
    oci = {**TIER, "name": "oci", "kind": "oci", "zones": ["Uocm:EU-FRANKFURT-1-AD-1"], "machine": machine}
    assert new_value_errors(pool(TIER, {**oci, "rootVolume": None}, OWN)) == []


def test_node_spare_fields_are_validated_like_a_spare_pool() -> None:
    node = NodeSpec.model_validate({"pool": "local", "spare": {"exclusive": True, "warmFor": ["a", "a"]}})
    assert [str(error) for error in new_value_errors(node)] == [
        "spec.spare.exclusive: requires reservedFor: without a template, no job could use the spares",
        'spec.spare.warmFor: duplicate value "a"',
    ]
    assert new_value_errors(node, node) == []
