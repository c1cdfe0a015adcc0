"""Builds a job's environment variables and resolves the `${…}` references in its start request."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from urllib.parse import quote

from rmctl.agent.errors import InvalidSpec
from rmctl.agent.jobs.fork_client import ROOT
from rmctl.agent.start_request import MEMBER, RUN_TIME, JobFile, ProbeRequest, StartRequest
from rmctl.resources.ports import port_numbers
from rmctl.resources.records.gpu_variables import (
    CUDA_DEVICES,
    GPU_UUID,
    GPU_VARIABLES,
    NVIDIA_DEVICES,
    UUID_PREFIX,
    describe_replacement,
    select_gpus,
)
from rmctl.resources.records.task_report import Task
from rmctl.resources.substitution import (
    NODE_ADDRESS,
    PARAMETER,
    SECRET_VARIABLE,
    TASK_INDEX,
    reference_names,
    referenced_variables,
    substitute,
)

INHERITED = ("PATH", "HOME", "USER", "LANG", "TZ")
INHERITED_PREFIX = "LC_"
RESERVED = ("RM_", "NORSK_")
SET_BY_SERVER = (RUN_TIME, MEMBER, "RM_RANK", "RM_GANG_SIZE", "RM_LEADER_ADDRESS", "RM_LEADER_PORT")
"""The reserved variables that a start request may contain."""
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
CONTAINER_NAME = re.compile(r"[A-Za-z_][-.A-Za-z0-9_]*", re.ASCII)
RUN_RMCTL = f"import runpy, sys; sys.path.append({ROOT!r}); runpy.run_module('rmctl', run_name='__main__')"
CUDA_ORDER, BUS_ORDER = "CUDA_DEVICE_ORDER", "PCI_BUS_ID"
NodeGpus = Mapping[str, int | None]
"""Maps the ID of each GPU that the node reports to its CUDA index in bus order, or to None if that is unknown."""


def with_own_rmctl(request: StartRequest, secrets: Mapping[str, str], agent: Mapping[str, str]) -> StartRequest:
    """Let the program `rmctl` mean the agent's own installation: for an owner's job, or if it would not be found."""
    if request.image or request.command[0] != "rmctl":
        return request
    sets_path = "PATH" in request.env or "PATH" in secrets
    if not request.owner and (sets_path or shutil.which("rmctl", path=agent.get("PATH", os.defpath))):
        return request
    return replace(request, command=(sys.executable, "-I", "-c", RUN_RMCTL, *request.command[1:]))


def resolve_references(request: StartRequest, address: str) -> StartRequest:
    """Resolve the references in the command, environment and probes. Raises InvalidSpec for an unknown reference.

    If the job references a secret, its command, its probes and the variables that do so are left for `with_secrets`.
    """
    values = reference_values(request, address)
    if request.slot:
        task_env = {name: text for name, text in request.env.items() if _depends_on_task(text)}
        env = {name: fill(text, values, f"env.{name}") for name, text in request.env.items() if name not in task_env}
        return replace(request, env=env, task_env=task_env)
    probes = [probe for probe in (request.readiness, request.liveness) if probe is not None]
    deferred = {name: text for name, text in request.env.items() if referenced_variables([text])}
    probe_texts = (text for probe in probes for text in (*probe.exec, probe.http, *probe.headers.values()))
    secrets = referenced_variables([*request.command, *deferred.values(), *probe_texts])
    env = {name: fill(text, values, f"env.{name}") for name, text in request.env.items() if name not in deferred}
    request = replace(request, env=env, deferred_env=deferred, referenced_secrets=secrets)
    return request if secrets else _resolve_commands(request, values)


def with_secrets(request: StartRequest, secrets: Mapping[str, str], address: str) -> StartRequest:
    """Resolve the fields that wait for secrets. The result must not be stored. Raises InvalidSpec."""
    values = deferred_values(request, secrets, address)
    if not values:
        return request
    env = {name: fill(text, values, f"env.{name}") for name, text in request.deferred_env.items()}
    return _resolve_commands(replace(request, env={**request.env, **env}), values)


def deferred_values(request: StartRequest, secrets: Mapping[str, str], address: str) -> Mapping[str, str]:
    """Return the values for a command and probes that are still unresolved, or nothing if they are resolved."""
    if not request.referenced_secrets:
        return {}
    values = {f"{SECRET_VARIABLE}{name}": secrets[name] for name in request.referenced_secrets if name in secrets}
    return {**reference_values(request, address), **values}


def probe_references(
    probe: ProbeRequest, request: StartRequest, secrets: Mapping[str, str], address: str
) -> Mapping[str, str]:
    """Return the values for a probe that the instance was not started with."""
    names = referenced_variables([*probe.exec, probe.http, *probe.headers.values()])
    values = deferred_values(replace(request, referenced_secrets=names), secrets, address)
    return values or reference_values(request, address)


def _resolve_commands(request: StartRequest, values: Mapping[str, str]) -> StartRequest:
    return replace(
        request,
        command=tuple(fill(text, values, f"command[{index}]") for index, text in enumerate(request.command)),
        readiness=request.readiness and resolve_probe(request.readiness, values, "readiness"),
        liveness=request.liveness and resolve_probe(request.liveness, values, "liveness"),
    )


def _depends_on_task(text: str) -> bool:
    return any(name == TASK_INDEX or name.startswith(PARAMETER) for name in reference_names(text))


def resolve_task(request: StartRequest, task: Task, address: str) -> tuple[list[str], dict[str, str], dict[str, str]]:
    """Return a task's command, the job's variables that depend on it, and those set by rmctl. Raises InvalidSpec."""
    values = {**reference_values(request, address), TASK_INDEX: str(task.index)}
    values.update((f"{PARAMETER}{name}", value) for name, value in task.parameters.items())
    command = [fill(text, values, f"command[{index}]") for index, text in enumerate(request.command)]
    env = {name: fill(text, values, f"env.{name}") for name, text in request.task_env.items()}
    provided = {"RM_TASK_INDEX": str(task.index), "RM_ATTEMPT": str(task.attempt), **_parameters(task.parameters)}
    return command, env, provided


def reference_values(request: StartRequest, address: str) -> Mapping[str, str]:
    """Return the values of the references that are resolved on the node."""
    return {f"{PARAMETER}{name}": value for name, value in request.parameters.items()} | {NODE_ADDRESS: address}


def resolve_files(files: Iterable[JobFile], request: StartRequest, address: str) -> tuple[JobFile, ...]:
    """Resolve the references in files that have `fill` set. Raises InvalidSpec for an unknown reference."""
    values = reference_values(request, address)
    return tuple(
        replace(file, text=fill(file.text, values, f"files.{file.path}"), fill=False) if file.fill else file
        for file in files
    )


def resolve_probe(probe: ProbeRequest, values: Mapping[str, str], where: str) -> ProbeRequest:
    """Resolve a probe's references. Secrets are percent-encoded in its URL. Raises InvalidSpec."""
    argv = tuple(fill(text, values, f"{where}.exec[{index}]") for index, text in enumerate(probe.exec))
    in_url = {**values, NODE_ADDRESS: url_host(values[NODE_ADDRESS])}
    in_url |= {name: quote(value, safe="") for name, value in values.items() if name.startswith(SECRET_VARIABLE)}
    headers = {name: fill(text, values, f"{where}.headers.{name}") for name, text in probe.headers.items()}
    return replace(probe, exec=argv, http=fill(probe.http, in_url, f"{where}.http"), headers=headers)


def url_host(address: str) -> str:
    """Format an address for use in a URL, adding brackets for IPv6."""
    return f"[{address}]" if ":" in address else address


def fill(text: str, values: Mapping[str, str], where: str) -> str:
    """Replace `${NAME}` with its value and `$${` with a literal `${`. Substitution is not recursive."""

    def value(name: str) -> str:
        if name not in values:
            raise InvalidSpec(f"{where}: unknown reference ${{{name}}}")
        return values[name]

    return substitute(text, value, escape="${")


def build(
    request: StartRequest,
    secrets: Mapping[str, str],
    agent: Mapping[str, str],
    *,
    address: str,
    socket: str = "",
    node: str = "",
    directory: str = "",
    node_gpus: NodeGpus = MappingProxyType({}),
) -> dict[str, str]:
    """Build a job's environment. Raises InvalidSpec.

    In increasing order of precedence, it consists of variables inherited from the agent's environment (`agent`), the
    job's variables, and those set by rmctl. Without `secrets`, the variables that reference them are omitted.
    `directory` is the job's directory.
    """
    env = with_secrets(request, secrets, address).env if secrets and request.deferred_env else request.env
    defaults = {name: text for name, text in agent.items() if name in INHERITED or name.startswith(INHERITED_PREFIX)}
    if (account := request.account) is not None:
        defaults |= {"HOME": account.home, "USER": request.owner, "LOGNAME": request.owner, "SHELL": account.shell}
    inherited = {name: text for name, text in defaults.items() if name not in request.task_env}
    for field, variables in (("env", env), ("env", request.task_env), ("secretEnv", secrets)):
        for name, text in variables.items():
            _check_variable(field, name, text, CONTAINER_NAME if request.image else NAME)
    provided = {
        "RM_JOB": request.key.display_name,
        "RM_INSTANCE": request.instance,
        "RM_ATTEMPT": str(request.attempt),
        "RM_RUNTIME_ROLE": request.key.role,
        "NORSK_RUNTIME_ROLE": request.key.role,
        "RM_NODE_ADDRESS": address,
        MEMBER: request.env.get(MEMBER, "1"),
    }
    if node:
        provided["RM_NODE"] = node
    if account is not None:
        provided |= {"RM_JOB_DIR": directory, "RM_CORES": str(request.cores)}
    if request.ports:
        provided["RM_PORT"] = str(port_numbers(request.ports[0])[0])
    if socket:
        provided["RM_JOB_SOCKET"] = socket
    if request.devices:
        provided["RM_DEVICES"] = ",".join(request.devices)
    if request.gpu_index is not None:
        provided["RM_GPU_INDEX"] = str(request.gpu_index)
    own = {**env, **secrets}
    return (
        inherited
        | own
        | _cuda_variables(request, own, node_gpus)
        | _visible_gpus(request.devices, node_gpus)
        | provided
        | _parameters(request.parameters)
    )


def gpus_of(devices: Sequence[str]) -> tuple[str, ...]:
    """Return the NVIDIA GPUs among a job's devices."""
    return tuple(device for device in devices if GPU_UUID.fullmatch(device))


def cuda_selection(request: StartRequest, value: str | None, order: str | None, node_gpus: NodeGpus) -> str:
    """Translate the job's own CUDA_VISIBLE_DEVICES, if it has one, into the names that CUDA has for those GPUs.

    Indices are preferred, because programs such as vLLM reject UUIDs. If in doubt, fall back to UUIDs. `order` is the
    job's CUDA_DEVICE_ORDER.
    """
    gpus = gpus_of(request.devices)
    selected = None if value is None else select_gpus(value, gpus)
    if value is None or selected is None:
        value, selected = "", tuple(range(len(gpus)))
    if not selected:
        return value.strip()
    uuids = [gpus[position] for position in selected]
    if UUID_PREFIX.search(value):
        return ",".join(uuids)
    indices: Sequence[int | None]
    if request.image or request.account:  # the engine or the scope hides the other GPUs
        if not value and any(uuid.startswith("MIG-") for uuid in uuids):
            return ",".join(uuids)
        indices = selected
    else:
        indices = [node_gpus.get(uuid) if order == BUS_ORDER else None for uuid in uuids]
    return ",".join(uuids if None in indices else map(str, indices))


def gpu_notice(request: StartRequest, secrets: Mapping[str, str], address: str) -> str:
    """Return the line for the job's log if its own CUDA_VISIBLE_DEVICES is replaced, or else an empty string."""
    return selection_notice(request, {**with_secrets(request, secrets, address).env, **secrets}.get(CUDA_DEVICES))


def selection_notice(request: StartRequest, value: str | None) -> str:
    gpus = gpus_of(request.devices)
    if value is None or not gpus or select_gpus(value, gpus) is not None:
        return ""
    return f"{CUDA_DEVICES} was {describe_replacement(len(gpus))}"


def _cuda_variables(request: StartRequest, own: Mapping[str, str], node_gpus: NodeGpus) -> dict[str, str]:
    if not gpus_of(request.devices):
        return {}
    order = own.get(CUDA_ORDER, BUS_ORDER)
    return {CUDA_DEVICES: cuda_selection(request, own.get(CUDA_DEVICES), order, node_gpus), CUDA_ORDER: order}


def _visible_gpus(devices: Sequence[str], node_gpus: NodeGpus) -> dict[str, str]:
    """Return variables that restrict container runtimes to the job's GPUs, or hide all GPUs if it has none.

    They are not set if a devices file identifies the GPUs by something other than UUIDs, which CUDA would reject.
    """
    if gpus := gpus_of(devices):
        return {NVIDIA_DEVICES: ",".join(gpus)}
    has_gpu = any(device in node_gpus for device in devices)
    return dict(GPU_VARIABLES) if node_gpus and not has_gpu else {}


def _check_variable(field: str, name: str, text: str, names: re.Pattern[str]) -> None:
    if not names.fullmatch(name):
        raise InvalidSpec(f"{field}: {name!r} must match {names.pattern}")
    if name.startswith(RESERVED) and name not in SET_BY_SERVER:
        raise InvalidSpec(f"{field}.{name}: names that start with RM_ or NORSK_ are reserved")
    if "\0" in text:
        raise InvalidSpec(f"{field}.{name}: must not contain a null character")


def _parameters(parameters: Mapping[str, str]) -> dict[str, str]:
    names: dict[str, str] = {}
    values: dict[str, str] = {}
    for name, text in parameters.items():
        upper = "RM_PARAM_" + re.sub(r"[^A-Za-z0-9]", "_", name).upper()
        if upper in names:
            raise InvalidSpec(f'parameters: "{names[upper]}" and "{name}" both map to {upper}: rename one of them')
        if "\0" in text:
            raise InvalidSpec(f"parameters.{name}: must not contain a null character")
        names[upper] = name
        values[upper] = text
    return values
