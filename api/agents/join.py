"""Authenticates nodes by their credential or by a single-use join token."""

from __future__ import annotations

import hmac
from collections.abc import Callable
from dataclasses import dataclass

from rmctl.api.agents.messages import Hello
from rmctl.controllers.cloud.effect_keys import LAUNCH_KEY
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.store import nodes, resources
from rmctl.store.auth import credentials, node_credentials
from rmctl.store.db.transaction import Tx

DEFAULT_POOL = "default"
MIN_CREDENTIAL_LENGTH = 40
INVALID_CREDENTIAL = "the node's credential or join token is not valid"
OTHER_NODE = (
    "this credential is not for node {node}: the agent's data directory belongs to node {owner}. If the machine was "
    "renamed, start the agent with --node {owner}. If the directory is a copy, as in a machine image, join with an "
    "empty one: {join}"
)


@dataclass(frozen=True)
class Identified:
    """An authenticated node. `joined` is True if it has just joined.

    `credential` holds a newly generated credential if the agent did not supply one.
    """

    joined: bool
    credential: str = ""


@dataclass(frozen=True)
class Unauthenticated:
    """Neither the credential nor the token is valid. The message does not reveal whether the node exists."""

    node: str
    token_expired_at: float | None = None

    @property
    def text(self) -> str:
        problem = INVALID_CREDENTIAL
        if self.token_expired_at is not None:
            problem += f": the token expired at {rfc3339(int(self.token_expired_at))}"
        return f"{problem}; create a new join token: {command('node token', self.node)}"


@dataclass(frozen=True)
class PermissionDenied:
    """The credential or token is valid, but not for this request."""

    text: str


def identify(
    tx: Tx, hello: Hello, spare_credential: str, machine_token: Callable[[str], str] | None = None
) -> Identified | Unauthenticated | PermissionDenied:
    """Authenticate the node by its credential, or let it join. Writes nothing unless it returns Identified.

    `machine_token` maps a launch effect's ID to the join token of the cloud instance that this server launched.
    """
    owner = node_credentials.node_of(tx, hello.credential) if hello.credential else None
    if owner is not None:
        if owner != hello.node:
            return PermissionDenied(
                OTHER_NODE.format(node=hello.node, owner=owner, join=command("node join", hello.node))
            )
        return Identified(joined=False)
    launched_here = machine_token is not None and is_launched_machine(tx, hello.node, hello.join_token, machine_token)
    if launched_here:
        _add_agent_labels(tx, hello)
    elif (rejection := _join(tx, hello)) is not None:
        return rejection
    node_credentials.issue_node(tx, hello.credential or spare_credential, hello.node)
    return Identified(joined=True, credential="" if hello.credential else spare_credential)


def is_launched_machine(tx: Tx, name: str, token: str, machine_token: Callable[[str], str]) -> bool:
    """Return True if the token belongs to the cloud instance launched for this node, which has not connected yet."""
    node = resources.find(tx, Ref("node", name))
    if node is None or node.spec.provider == "agent" or nodes.facts(tx, name) is not None:
        return False
    return hmac.compare_digest(token, machine_token(f"{node.uid}:{LAUNCH_KEY}"))


def _add_agent_labels(tx: Tx, hello: Hello) -> None:
    """Add the agent's labels to a launched node, which already exists. The planned labels take precedence."""
    node = resources.get(tx, Ref("node", hello.node))
    resources.replace(tx, node, labels={**without_system_labels(hello.inventory.labels), **node.labels})


def _join(tx: Tx, hello: Hello) -> Unauthenticated | PermissionDenied | None:
    """Consume the join token and create the node. On failure, write nothing and return the reason."""
    token = node_credentials.join_token(tx, hello.join_token) if hello.join_token else None
    if token is None:
        return Unauthenticated(hello.node, credentials.find_past_expiry(tx, hello.join_token))
    if token.node != hello.node:
        return PermissionDenied(f"this join token is not for node {hello.node}")
    if hello.credential and len(hello.credential) < MIN_CREDENTIAL_LENGTH:
        return PermissionDenied(f"the credential is too short: it needs at least {MIN_CREDENTIAL_LENGTH} characters")
    if token.pool and hello.pool and token.pool != hello.pool:
        return PermissionDenied(f"this join token is for pool {token.pool}, not {hello.pool}")
    ref = Ref("node", hello.node)
    pool = token.pool or hello.pool or DEFAULT_POOL
    existing = resources.find(tx, ref)
    if existing is not None and existing.spec.pool != pool and (token.pool or hello.pool):
        return PermissionDenied(f"node {hello.node} is in pool {existing.spec.pool} and cannot move to pool {pool}")
    if existing is None and not resources.contains(tx, Ref("pool", pool)):
        return PermissionDenied(f'pool "{pool}" not found')
    if not node_credentials.spend(tx, hello.join_token):
        return Unauthenticated(hello.node)
    if existing is None:
        spec = {"pool": pool, "provider": "agent"} | ({"zone": hello.inventory.zone} if hello.inventory.zone else {})
        resources.create(tx, ref, spec, labels=without_system_labels(hello.inventory.labels) | token.labels)
    return None


def without_system_labels(labels: dict[str, str]) -> dict[str, str]:
    """Drop labels with the rmctl/ prefix, which an agent may not set."""
    return {key: value for key, value in labels.items() if not key.startswith("rmctl/")}
