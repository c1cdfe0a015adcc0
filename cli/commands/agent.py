"""`rmctl agent`: runs the agent of one node until SIGTERM."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from rmctl.cli.agent_options import check_address, check_capability, check_capacity, parse_label
from rmctl.cli.client.address import data_folder
from rmctl.cli.client.contexts import read_token
from rmctl.cli.client.kinds import NODE
from rmctl.cli.client.targets import wire_name
from rmctl.cli.errors import UsageProblem

DEFAULT_ADDRESS = "127.0.0.1"


def agent(
    node: Annotated[str, typer.Option("--node", metavar="NAME", help="name of the node")],
    pool: Annotated[str, typer.Option(metavar="POOL", help="pool of a new node; ignored if the node exists")] = "",
    server: Annotated[
        str,
        typer.Option(
            metavar="ADDRESS",
            help="server, or several with commas [default: RM_AGENTS, else agents.sock in the data folder]",
        ),
    ] = "",
    token: Annotated[
        str, typer.Option(metavar="TOKEN", help="join token; RM_JOIN_TOKEN keeps it out of the process list")
    ] = "",
    token_file: Annotated[Path | None, typer.Option(metavar="FILE", help="file that contains the join token")] = None,
    data: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="data folder of the agent [default: agents/NAME in the default one]"),
    ] = None,
    capacity: Annotated[
        float | None, typer.Option(metavar="VCPU", help="capacity of the node [default: all CPUs]")
    ] = None,
    zone: Annotated[str, typer.Option(metavar="ZONE", help="availability zone of the node")] = "",
    address: Annotated[
        str, typer.Option(metavar="HOST", help="IP address or host name of the node's jobs")
    ] = DEFAULT_ADDRESS,
    capability: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="capability that jobs may require; repeatable")
    ] = None,
    label: Annotated[list[str] | None, typer.Option(metavar="KEY=VALUE", help="label of the node; repeatable")] = None,
    devices: Annotated[Path | None, typer.Option(metavar="FILE", help="list of devices that no driver reports")] = None,
    gpus: Annotated[bool, typer.Option(help="report the GPUs of the NVIDIA driver")] = True,
    metadata: Annotated[
        str,
        typer.Option(
            metavar="ec2|URL", help="metadata service that announces interruptions of this machine [default: none]"
        ),
    ] = "",
    engine: Annotated[
        str,
        typer.Option(
            metavar="unix:PATH|none",
            help="socket of the container engine [default: DOCKER_HOST, else that of Docker or Podman]",
        ),
    ] = "",
    share: Annotated[
        list[str] | None, typer.Option(metavar="DIR", help="folder of this machine that containers may use; repeatable")
    ] = None,
    log_space: Annotated[int, typer.Option(min=1, metavar="MIB", help="disk space for the output of all jobs")] = 2048,
    stop_jobs: Annotated[
        bool, typer.Option("--stop-jobs", help="stop the jobs of a stopped agent for a shutdown, then exit")
    ] = False,
) -> int:
    """Run the agent of a node, which starts and supervises its jobs.

    The first connection creates the node and uses up the join token. Jobs keep running when the agent stops.
    """
    name = wire_name(NODE, node)
    if capacity is not None:
        check_capacity(f"{capacity:.15g}")
    if address:
        check_address(address)
    labels = dict(map(parse_label, label or ()))
    capabilities = tuple(map(check_capability, capability or ()))
    folder = data or data_folder() / "agents" / name
    if stop_jobs:
        from rmctl.agent import main as agent_main

        return agent_main.stop_jobs(folder.absolute())
    secret = _join_token(token, token_file)
    where = server or os.environ.get("RM_AGENTS") or f"unix:{(data_folder() / 'agents.sock').absolute()}"
    from rmctl.agent.main import main
    from rmctl.agent.settings import AgentSettings
    from rmctl.cli.server.logging import configure

    settings = AgentSettings(
        node=name,
        server=where,
        data=folder,
        pool=pool,
        token=secret,
        capacity=capacity,
        cores=int(capacity) if capacity is not None else None,
        zone=zone,
        address=address,
        capabilities=capabilities,
        labels=labels,
        devices=devices,
        gpus=gpus,
        metadata=metadata,
        engine=engine,
        shares=tuple(share or ()),
        log_space_mib=log_space,
    )
    configure()
    return main(settings)


def _join_token(flag: str, file: Path | None) -> str:
    if flag and file:
        raise UsageProblem("--token and --token-file cannot be combined")
    if file is None:
        return flag or os.environ.pop("RM_JOIN_TOKEN", "")
    return read_token(file)
