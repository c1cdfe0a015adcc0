"""A job's environment variables, and the expansion of references in its spec."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.agent.errors import InvalidSpec
from rmctl.agent.jobs.environment import build, fill, gpu_notice, resolve_references, with_secrets
from rmctl.agent.start_request import ProbeRequest
from tests.unit.agent.orders import an_order

GPU, MIG = (f"{kind}-0123abcd-0123-4567-89ab-0123456789ab" for kind in ("GPU", "MIG"))
OTHER_GPU = GPU.replace("0123abcd", "4567abcd")
VALUES = {"param.rate": "4500", "param.other": "${param.rate}", "node.address": "127.0.0.11"}


@pytest.mark.parametrize(
    ("text", "expanded"),
    [
        ("plain $HOME $(id) ${", "plain $HOME $(id) ${"),
        ("${param.rate}k", "4500k"),
        ("http://${node.address}:${param.rate}/", "http://127.0.0.11:4500/"),
        ("$${param.rate}", "${param.rate}"),
        ("$$${param.rate}", "$${param.rate}"),
        ("${param.other}", "${param.rate}"),
    ],
)
def test_references_are_not_expanded_recursively(text: str, expanded: str):
    assert fill(text, VALUES, "command[0]") == expanded


@pytest.mark.parametrize("text", ["${param.nope}", "${HOME}", "${}", "${node.name}"])
def test_an_unknown_reference_is_rejected_with_its_field_path(text: str):
    with pytest.raises(InvalidSpec, match=r"^env\.X: unknown reference \$\{"):
        fill(text, VALUES, "env.X")


def test_references_are_expanded_in_command_environment_and_probes():
    probe = ProbeRequest(http="http://${node.address}:8201/")
    order = an_order(command=("a", "${param.n}"), env={"B": "${param.n}"}, parameters={"n": "1"}, readiness=probe)
    resolved = resolve_references(order, "10.0.0.9")
    assert resolved.readiness is not None
    assert (resolved.command, resolved.env, resolved.readiness.http) == (
        ("a", "1"),
        {"B": "1"},
        "http://10.0.0.9:8201/",
    )


def test_an_ipv6_address_is_bracketed_only_in_urls():
    probe = ProbeRequest(http="http://${node.address}:8201/")
    resolved = resolve_references(an_order(command=("serve", "${node.address}"), readiness=probe), "::1")
    assert resolved.readiness is not None
    assert (resolved.command, resolved.readiness.http) == (("serve", "::1"), "http://[::1]:8201/")


@pytest.mark.req("F334")
def test_a_migration_target_has_its_jobs_role():
    env = build(an_order(instance_key="primary@3f9c1e2a"), {}, {}, address="")
    assert (env["NORSK_RUNTIME_ROLE"], env["RM_RUNTIME_ROLE"]) == ("primary", "primary")


def test_only_allowlisted_variables_are_inherited_from_the_agent():
    agent_env = {
        "PATH": "/bin",
        "HOME": "/h",
        "USER": "u",
        "LANG": "C",
        "TZ": "UTC",
        "LC_ALL": "C",
        "LD_PRELOAD": "x",
        "A": "b",
    }
    env = build(an_order(env={"HOME": "/mine"}), {"KEY": "s"}, agent_env, address="127.0.0.11", socket="/s/1")
    assert env == {
        "PATH": "/bin",
        "HOME": "/mine",
        "USER": "u",
        "LANG": "C",
        "TZ": "UTC",
        "LC_ALL": "C",
        "KEY": "s",
        "RM_JOB": "ch-1/primary/encode",
        "RM_INSTANCE": "u1-1-1",
        "RM_ATTEMPT": "1",
        "RM_RUNTIME_ROLE": "primary",
        "NORSK_RUNTIME_ROLE": "primary",
        "RM_NODE_ADDRESS": "127.0.0.11",
        "RM_MEMBER": "1",
        "RM_JOB_SOCKET": "/s/1",
    }


def test_the_environment_has_the_member_number_and_first_port():
    env = build(an_order(env={"RM_MEMBER": "3"}, ports=("8103/tcp", "9103/udp")), {}, {}, address="127.0.0.11")
    assert (env["RM_MEMBER"], env["RM_PORT"]) == ("3", "8103")


@pytest.mark.parametrize(
    ("fields", "secrets", "message"),
    [
        ({"env": {"RM_JOB": "x"}}, {}, "env.RM_JOB: names that start with RM_ or NORSK_ are reserved"),
        ({}, {"NORSK_X": "x"}, "secretEnv.NORSK_X: names that start with RM_ or NORSK_ are reserved"),
        ({"env": {"A B": "x"}}, {}, "env: 'A B' must match "),
        ({"env": {"A": "a\0b"}}, {}, "env.A: must not contain a null character"),
        ({"parameters": {"a-b": "1", "a.b": "2"}}, {}, 'parameters: "a-b" and "a.b" both map to RM_PARAM_A_B'),
    ],
)
def test_reserved_and_invalid_variables_are_rejected(fields: dict[str, Any], secrets: dict[str, str], message: str):
    with pytest.raises(InvalidSpec) as raised:
        build(an_order(**fields), secrets, {}, address="")
    assert str(raised.value).startswith(message)


def test_parameter_names_are_uppercased():
    env = build(an_order(parameters={"bit-rate": "4500", "été": "x"}), {}, {}, address="")
    assert {name: text for name, text in env.items() if name.startswith("RM_PARAM_")} == {
        "RM_PARAM_BIT_RATE": "4500",
        "RM_PARAM__T_": "x",
    }


def test_the_environment_lists_the_assigned_devices():
    env = build(an_order(devices=("GPU-a", "GPU-b"), gpu_index=3), {}, {}, address="")
    assert (env["RM_DEVICES"], env["RM_GPU_INDEX"]) == ("GPU-a,GPU-b", "3")
    assert not {"RM_DEVICES", "RM_GPU_INDEX"} & set(build(an_order(), {}, {}, address=""))


@pytest.mark.parametrize(
    ("devices", "node_gpus", "visible"),
    [
        ((GPU, MIG, "nic-1"), (GPU, MIG), (GPU, f"{GPU},{MIG}")),
        ((), (GPU,), ("", "void")),
        (("nic-1",), ("GPU-a",), ("", "void")),
        (("GPU-a",), ("GPU-a",), ("0", "all")),
        ((), (), ("0", "all")),
    ],
    ids=["its GPUs", "no device", "another device", "a GPU without a UUID", "a node without GPUs"],
)
def test_a_jobs_own_gpu_variables_are_left_alone_only_for_unmanaged_gpus(
    devices: tuple[str, ...], node_gpus: tuple[str, ...], visible: tuple[str, str]
):
    order = an_order(devices=devices, env={"CUDA_VISIBLE_DEVICES": "0"})
    env = build(order, {"NVIDIA_VISIBLE_DEVICES": "all"}, {}, address="", node_gpus=dict.fromkeys(node_gpus))
    assert (env["CUDA_VISIBLE_DEVICES"], env["NVIDIA_VISIBLE_DEVICES"]) == visible


@pytest.mark.parametrize(
    ("fields", "node_gpus", "visible"),
    [
        ({"devices": (GPU, OTHER_GPU)}, {GPU: 3, OTHER_GPU: 0}, "3,0"),
        ({"devices": (GPU, "nic-1", OTHER_GPU), "image": "vllm"}, {GPU: 3, OTHER_GPU: None}, "0,1"),
        ({"devices": (GPU, OTHER_GPU)}, {GPU: 0, OTHER_GPU: None}, f"{GPU},{OTHER_GPU}"),
        ({"devices": (MIG,), "image": "vllm"}, {MIG: None}, MIG),
        ({"devices": (GPU,), "env": {"CUDA_DEVICE_ORDER": "FASTEST_FIRST"}}, {GPU: 1}, GPU),
    ],
    ids=["a process", "a container", "an unknown index", "a MIG instance", "another order"],
)
def test_cuda_gets_indices_wherever_they_identify_the_gpus(
    fields: dict[str, Any], node_gpus: dict[str, int | None], visible: str
):
    order = an_order(**fields)
    env = build(order, {}, {}, address="", node_gpus=node_gpus)
    expected_order = order.env.get("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    assert (env["CUDA_VISIBLE_DEVICES"], env["CUDA_DEVICE_ORDER"]) == (visible, expected_order)
    assert env["NVIDIA_VISIBLE_DEVICES"] == ",".join(node_gpus)


NEIGHBORS_GPU = GPU.replace("0123abcd", "89ababcd")
NODE_GPUS = {NEIGHBORS_GPU: 0, OTHER_GPU: 1, GPU: 2}
CUDA = "CUDA_VISIBLE_DEVICES"
NOTICE = f"{CUDA} was replaced with all of the job's GPUs, because it is not a list of their indices (0 to 1) or UUIDs"


@pytest.mark.parametrize(
    ("value", "visible"),
    [
        ("0", "2"),
        ("1", "1"),
        ("1, 0", "1,2"),
        ("", ""),
        ("-1", "-1"),
        (OTHER_GPU, OTHER_GPU),
        (f"{OTHER_GPU},{GPU}", f"{OTHER_GPU},{GPU}"),
        ("GPU-4567", OTHER_GPU),
        (f"{OTHER_GPU},0", f"{OTHER_GPU},{GPU}"),
        *((value, None) for value in ("2", "0,1,2", "0,0", "0,", "0,-1", "all", "GPU-", "\u0660", "9" * 5000)),
        (NEIGHBORS_GPU, None),
        (f"{GPU},{NEIGHBORS_GPU}", None),
    ],
    ids=lambda value: ascii(value)[:14],
)
def test_a_jobs_own_selection_counts_among_its_gpus(value, visible):
    for env, secrets in (({CUDA: value}, {}), ({}, {CUDA: value}), ({CUDA: "${env.IDS}"}, {"IDS": value})):
        request = resolve_references(an_order(devices=(GPU, "nic-1", OTHER_GPU), env=env), "")
        built = build(request, secrets, {}, address="", node_gpus=NODE_GPUS)
        assert built[CUDA] == ("2,1" if visible is None else visible)
        assert gpu_notice(request, secrets, "") == (NOTICE if visible is None else "")


@pytest.mark.parametrize(
    ("fields", "value", "visible"),
    [
        ({"devices": (GPU, OTHER_GPU), "image": "vllm"}, "1", "1"),
        ({"devices": (GPU, OTHER_GPU), "image": "vllm"}, "2", "0,1"),
        ({"devices": (MIG,), "image": "vllm"}, "0", "0"),
        ({"devices": (MIG,), "image": "vllm"}, "1", MIG),
        ({"devices": (MIG,)}, "0", MIG),
        ({"devices": (GPU,), "env": {"CUDA_DEVICE_ORDER": "FASTEST_FIRST"}}, "0", GPU),
    ],
)
def test_a_selection_has_indices_only_where_they_identify_the_gpus(fields, value, visible):
    assert build(an_order(**fields), {CUDA: value}, {}, address="", node_gpus=NODE_GPUS)[CUDA] == visible


def test_a_secret_in_a_variable_is_in_the_environment_but_not_in_the_stored_request():
    order = an_order(command=("run", "${node.address}"), env={"URL": "u:${env.PW}@${node.address}", "A": "$${env.PW}"})
    request = resolve_references(order, "10.0.0.1")
    env = build(request, {"PW": "${env.PW}!"}, {}, address="10.0.0.1")
    assert (env["URL"], env["A"]) == ("u:${env.PW}!@10.0.0.1", "${env.PW}")
    assert request.to_document()["deferred_env"] == {"URL": order.env["URL"]}
    assert "URL" not in build(request, {}, {}, address="10.0.0.1")
    with pytest.raises(InvalidSpec, match=r"^env\.URL: unknown reference"):
        with_secrets(request, {}, "10.0.0.1")
