"""The settings of a server: flags override `RM_*` variables, which override a TOML file."""

from __future__ import annotations

import ipaddress
import os
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from rmctl.api.listeners import AddressRefused, listener
from rmctl.cli.server.store_url import store_problem
from rmctl.controllers.definitions import shipped
from rmctl.controllers.definitions.files.discovery import Folders
from rmctl.controllers.placement_settings import Scheduling
from rmctl.placement.plugins.interface import Plugin
from rmctl.resources.kinds.job_entry import JobName, SecretKey
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.model import Bool, Frozen, Int, Number, Text
from rmctl.resources.validation import FieldError, Invalid, parse

ENABLE = "add experimental.nodeServices = true at the top of the settings"
PREFIX = "RM_SERVER_"
CADENCE = "CADENCE"
HOST_NAME = re.compile(r"(?!-)[a-z0-9-]{1,63}(?<!-)(\.(?!-)[a-z0-9-]{1,63}(?<!-))*", re.IGNORECASE | re.ASCII)
MOVE_PHASES = "preparing|startingTarget|awaitingTarget|cutover|stoppingSource|done|aborted|lost"
KILL_AT = (
    rf"^((after-(placement|intent|apply|receipt)|before-apply|in-schema-migration|move-({MOVE_PHASES}))"
    r"(:[1-9][0-9]{0,5})?)?$"
)


class Cadence(Frozen):
    """Intervals and retention."""

    heartbeat_seconds: Annotated[Number, Field(gt=0, le=300)] = 5
    keep_changes: Annotated[Int, Field(ge=1000)] = 50_000
    """Revisions kept for watches."""
    keep_days: Annotated[Number, Field(ge=1, le=3650)] = 30
    """Retention of finished effects and of events that newer ones replace."""
    upkeep_seconds: Annotated[Number, Field(gt=0, le=86400)] = 60
    answer_seconds: Annotated[Number, Field(gt=0, le=600)] = 20
    """How long a node may take to answer a command before its outcome counts as unknown."""
    spare_seconds: Annotated[Number, Field(gt=0, le=86400)] = 60
    """How often a spare pool is reconciled if nothing wakes it."""


class Placement(Frozen):
    """Placement of jobs and reservations."""

    placer: Literal["inline", "pool-lease"] = "inline"
    """`pool-lease`: reservations of a pool are planned together, at most `max_batch` at a time."""
    max_batch: Annotated[Int, Field(ge=1, le=1000)] = 64

    plugins: tuple[Text, ...] = ()
    """Paths of Python files."""
    weights: dict[Text, Annotated[Number, Field(ge=0, le=1000)]] = Field(default_factory=dict)
    """Weights by the id of a criterion or of a scorer of a plugin, instead of the default ones."""
    top_n: Annotated[Int, Field(ge=1, le=1000)] | None = None
    """The ranking `weighted` draws one of this many best nodes."""
    max_attempts: Annotated[Int, Field(ge=1, le=100)] = 3
    """Conflicts in a row after which a resource waits before it is reconciled again."""


class Definitions(Frozen):
    """Custom kinds, and the processes that run their definitions."""

    workers: Annotated[Int, Field(ge=1, le=64)] = 4
    """Concurrent reconciles."""
    memory_mi_b: Annotated[Int, Field(alias="memoryMiB", ge=0, le=1_048_576)] = 1024
    """Address space of each process; 0 means unlimited."""
    load_seconds: Annotated[Number, Field(gt=0, le=600)] = 10
    """Time limit for importing a file and for validating a spec."""
    pass_environment: tuple[Text, ...] = ()
    """Environment variables of the server that definitions get in addition to PATH, HOME and the like."""
    projects: dict[str, Text] = Field(default_factory=dict)
    """The folder of each project. For `default` it is the working directory of the server, if that contains `.rm`."""


class Aws(Frozen):
    """Machines on EC2. Keys are in files of the server, or in its environment, as boto3 finds them."""

    region: Text = ""
    """The region of machines whose tier names none [default: that of the profile]."""
    profile: Text | None = None
    credentials: Text | None = None
    """The file of the profile."""
    endpoint: Text | None = None
    """The address of another server, which gets the calls to EC2, Systems Manager and the Price List API."""
    metadata: Text | None = None
    """The address of the metadata service that has the credentials of this machine's role, to use these."""


class Oci(Frozen):
    """Machines on OCI Compute, with an API key."""

    compartment: Text
    """The OCID of the compartment of the machines."""
    config: Text = "~/.oci/config"
    profile: Text = "DEFAULT"
    endpoint: Text | None = None


class Mail(Frozen):
    """The server that delivers the mails of alerts."""

    host: Annotated[Text, Field(min_length=1)]
    port: Annotated[Int, Field(ge=1, le=65535)] = 587
    sender: Annotated[Text, Field(alias="from", min_length=3)]
    """The address that the mails come from."""
    user: Text = ""
    password: SecretKey | None = None
    """The secret with the password of the user, in the project `default`."""
    security: Literal["starttls", "tls", "none"] = "starttls"
    """`starttls` encrypts if the mail server offers it."""


class Experimental(Frozen):
    """Features that may still change."""

    node_services: Bool = False


class ListedService(NodeServiceSpec):
    """A node service with its name."""

    name: JobName


def _check_installed(engine: Literal["store", "dbos"]) -> Literal["store", "dbos"]:
    if engine == "dbos" and find_spec("dbos") is None:
        raise ValueError("dbos is not installed; run `pip install '.[workflows]'` in a checkout of rmctl")
    return engine


class Workflows(Frozen):
    """Workflow runs of resources."""

    engine: Annotated[Literal["store", "dbos"], AfterValidator(_check_installed)] = "store"
    """The engine of new runs. Runs stay with the engine that started them."""
    workers: Annotated[Int, Field(ge=1, le=64)] = 2
    """Concurrent runs."""


def _check_public_name(name: str) -> str:
    """IP addresses in their usual form, as browsers send them."""
    try:
        return str(ipaddress.ip_address(name))
    except ValueError:
        if HOST_NAME.fullmatch(name):
            return name
    raise ValueError(f'"{name}" is not a host name or an IP address; give it without scheme, port or wildcard')


class ServerSettings(Frozen):
    """`http` and `agents` are additional addresses for clients and for agents, as HOST:PORT."""

    data: Text
    store: Annotated[Text, Field(repr=False)] = ""
    """The URL of a database on PostgreSQL; empty for SQLite in the data folder."""
    store_timeout_seconds: Annotated[Number, Field(ge=1, le=3600)] = 10
    """The deadline of each call to PostgreSQL."""
    store_connections: Annotated[Int, Field(ge=4, le=256)] = 10
    """The maximum number of connections to PostgreSQL."""
    name: Annotated[Text, Field(max_length=253)] = ""
    """The name of this server among those of a database; by default its host name."""
    peer_address: Text = ""
    """The address of this server for the other servers; by default one of `agents`."""
    http: tuple[Text, ...] = ()
    public_names: tuple[Annotated[Text, Field(max_length=253), AfterValidator(_check_public_name)], ...] = ()
    """Further names and addresses at which clients reach this server, such as that of a load balancer."""
    agents: tuple[Text, ...] = ()
    agent_address: Text = ""
    """The address of this server for the agents of new machines; by default the first of `agents`."""
    remove_stopped_nodes_after: Annotated[Number, Field(gt=0, le=31_536_000)] = 3600
    """Seconds for which the machine of a lost node is kept."""
    pass_workers: Annotated[Int, Field(ge=1, le=256)] = 8
    """Accepted for older files, and without effect: passes run one after the other."""
    effect_workers: Annotated[Int, Field(ge=1, le=256)] = 8
    effects: Literal["apply", "record"] = "apply"
    """`record` stores the effects without carrying them out."""
    log: Literal["auto", "json", "text"] = "auto"
    """`auto` means text on a terminal and JSON elsewhere."""
    log_level: Literal["debug", "info"] = "info"
    """`debug` adds a line for each reconcile and each effect that succeeded."""
    cadence: Cadence = Cadence()
    placement: Placement = Placement()
    definitions: Definitions = Definitions()
    workflows: Workflows = Workflows()
    aws: Aws | None = None
    oci: Oci | None = None
    mail: Mail | None = None
    experimental: Experimental = Experimental()
    node_services: tuple[ListedService, ...] = ()
    """Applied when the server starts."""
    kill_at: Annotated[Text, Field(pattern=KILL_AT)] = ""
    """The failpoint at which the server kills itself, for tests."""

    @property
    def folder(self) -> Path:
        return Path(self.data)


def read(
    flags: Mapping[str, Any], *, config: Path | None = None, environment: Mapping[str, str] | None = None
) -> ServerSettings:
    """Read the settings from all sources. Raises Invalid with every error."""
    variables = os.environ if environment is None else environment
    merged: dict[str, Any] = {}
    if config is not None:
        try:
            merged.update(tomllib.loads(config.read_text(encoding="utf-8")))
        except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
            raise Invalid([FieldError(str(config), str(error))]) from error
    given = _variables(variables)
    if isinstance(merged.get("cadence"), dict):
        given["cadence"] = {**merged["cadence"], **given.get("cadence", {})}
    merged.update(given)
    merged.update({key: value for key, value in flags.items() if value not in (None, ())})
    problems = _experiments(merged)
    try:
        settings = parse(ServerSettings, merged, path="settings")
    except Invalid as invalid:
        raise Invalid([*invalid.errors, *problems]) from None
    problems += _store_problems(settings)
    if problems:
        raise Invalid(problems)
    return settings


def _store_problems(settings: ServerSettings) -> Iterator[FieldError]:
    if settings.store and (problem := store_problem(settings.store)):
        yield FieldError("settings.store", problem)
    if settings.store and settings.workflows.engine != "store":
        yield FieldError(
            "settings.workflows.engine", '"dbos" keeps steps in a file of one server; use "store" with PostgreSQL'
        )
    if settings.peer_address:
        try:
            listener(settings.peer_address)
        except AddressRefused as refused:
            yield FieldError("settings.peerAddress", str(refused))


def _experiments(settings: Mapping[str, Any]) -> list[FieldError]:
    """Settings of experiments that are not enabled. They may have any shape."""
    enabled = settings.get("experimental")
    if not settings.get("nodeServices") or (isinstance(enabled, dict) and enabled.get("nodeServices") is True):
        return []
    message = "node services are an experiment that is not enabled"
    return [FieldError("settings.nodeServices", message, ENABLE, code="experimentalNotEnabled")]


def _variables(variables: Mapping[str, str]) -> dict[str, Any]:
    """`RM_SERVER_EFFECTWORKERS=4` sets effectWorkers, `RM_SERVER_CADENCE_KEEPDAYS=90` cadence.keepDays."""
    known, cadences = _names(ServerSettings), _names(Cadence)
    found: dict[str, Any] = {}
    for name, text in variables.items():
        if not name.startswith(PREFIX):
            continue
        word = name.removeprefix(PREFIX)
        key, cadence = known.get(word), cadences.get(word.removeprefix(f"{CADENCE}_"))
        if word.startswith(f"{CADENCE}_") and cadence is not None:
            found.setdefault("cadence", {})[cadence] = _number(text)
        elif key in ("http", "agents", "publicNames"):
            found[key] = text.split(",")
        elif key is not None and word != CADENCE:
            found[key] = text if key == "name" else _number(text)
    return found


def _names(model: type[Frozen]) -> dict[str, str]:
    return {(field.alias or name).upper(): field.alias or name for name, field in model.model_fields.items()}


def _number(text: str) -> int | float | str:
    """The text itself if it is not a number."""
    if text.isdecimal():
        return int(text)
    try:
        return float(text)
    except ValueError:
        return text


def folders(projects: Mapping[str, str]) -> Folders:
    """The folders that definitions are loaded from."""
    found = {name: Path(path).expanduser().absolute() for name, path in projects.items()}
    here = Path.cwd()
    if "default" not in found and (here / ".rm").is_dir():
        found["default"] = here
    return Folders(user_folder(), found, Path(shipped.__file__).parent)


def user_folder() -> Path:
    home = os.environ.get("XDG_CONFIG_HOME") or str(Path.home() / ".config")
    return Path(home) / "rmctl"


def scheduling(server: ServerSettings, plugins: Sequence[Plugin] = ()) -> Scheduling:
    """The options of the placer. Raises Invalid for the weight of an unknown criterion."""
    settings, plugins = server.placement, tuple(plugins)
    known = Scheduling(plugins).criteria
    unknown = next((name for name in settings.weights if name not in known), None)
    if unknown is not None:
        message = f'"{unknown}" is not one of {", ".join(known)}'
        raise Invalid([FieldError("settings.placement.weights", message)])
    return Scheduling(
        plugins,
        settings.weights,
        settings.top_n,
        settings.max_attempts,
        settings.placer,
        settings.max_batch,
        frozenset(name for name in ("aws", "oci") if getattr(server, name) is not None),
        server.agent_address or next(iter(server.agents), ""),
        server.remove_stopped_nodes_after,
        server.cadence.spare_seconds,
    )
