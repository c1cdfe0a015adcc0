"""The application behind the login socket, which gives a member's local process a token and serves nothing else."""

from __future__ import annotations

import asyncio

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.problems import Denied, Problem
from rmctl.api.http.services import MEMBER, Members, Services
from rmctl.api.http.threads import Threads
from rmctl.resources.owners import personal_project
from rmctl.store.auth import api_tokens
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import StoreError


def build(services: Services, members: Members, threads: Threads) -> Starlette:
    async def log_in(request: Request) -> Response:
        account, token = request.state.peer.name, services.token()
        if not await asyncio.to_thread(members.includes, account):
            raise Denied(f'account "{account}" is not in group {members.group}; ask an administrator to add it')
        project = personal_project(account)

        def write(tx: Tx) -> None:
            api_tokens.issue(tx, token, "login", account, MEMBER, projects=frozenset({project}))
            audit.record_server_action(tx, "logged in as a member", by=account)

        await threads.write(write)
        authority = "" if services.authority is None else services.authority.pem.decode()
        server = {"listeners": services.server.listeners, "authority": authority}
        return messages.json_response({"kind": "Login", "name": account, "project": project, "token": token, **server})

    async def respond(_request: Request, error: Exception) -> Response:
        return messages.error_response(messages.problem_of(error))

    routes = [Route("/login", log_in, methods=["POST"])]
    return Starlette(routes=routes, exception_handlers=dict.fromkeys((Problem, StoreError), respond))
