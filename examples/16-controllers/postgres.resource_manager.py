"""Runs PostgreSQL with its passwords, roles and backups. The server needs the package psycopg."""

from secrets import token_hex
from typing import Annotated

import psycopg
from psycopg.sql import SQL, Identifier
from pydantic import Field

from rmctl import Context, Resource, Result, Spec, Status, condition_false, condition_true, resource_manager

DATA = "/var/lib/postgresql/data"
DUMP = {"job": "db", "tar": True, "command": ["pg_basebackup", "-Upostgres", "-D-", "-Ft", "-Xfetch", "-cfast"]}


class PostgresSpec(Spec):
    image: str
    """An image such as postgres:17.6. A new one must be able to open the old one's data."""
    backup_to: str
    port: Annotated[int, Field(ge=1024, le=65535)] = 5432
    roles: list[Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]{0,62}$")]] = []
    """Each gets a database, and a password under its name in the secret. Removing one drops nothing."""


class PostgresStatus(Status):
    image: str = ""
    """The last image that served."""
    endpoint: str = ""


@resource_manager("postgres", spec=PostgresSpec, status=PostgresStatus, every=60, plan=True, logs="operators")
def reconcile(ctx: Context, db: Resource[PostgresSpec, PostgresStatus]) -> Result:
    name, spec = db.key, db.spec
    passwords = {role: ctx.secret(name, role) or token_hex(16) for role in ("postgres", *spec.roles)}
    secret = ctx.own("secret", name, passwords)
    backups = f"{name}-backups"
    ctx.own("secret", backups, {"password": ctx.secret(backups, "password") or token_hex(16)})

    is_upgrade = db.status.image not in ("", spec.image)
    policy = {"to": spec.backup_to, "secret": backups, "dump": DUMP, "request": spec.image if is_upgrade else None}
    volume = ctx.own("volume", f"{name}/data", {"backup": policy})
    needs_backup = is_upgrade and volume.status.get("lastBackup", {}).get("request") != spec.image
    bundle = ctx.own("bundle", name, _bundle(name, db.status.image if needs_backup else spec.image, spec.port))

    status = db.status
    job = ctx.get("job", f"{name}/primary/db")
    if job and job.ready and bundle.ready and secret.ready and not ctx.dry_run:
        _repair_roles(job.status["address"], spec, passwords)
        status = PostgresStatus(image=job.spec["image"], endpoint=f"{job.status['address']}:{spec.port}")
        ready = condition_true("Ready", "Serving", f"is serving at {status.endpoint}")
    else:
        ready = condition_false("Ready", "Starting", f"is waiting for bundle/{name} and its passwords")
    if needs_backup:
        ready = condition_false("Ready", "BackingUp", f"is waiting for a backup of volume/{name}/data to upgrade")
    return ctx.settled(status, conditions=[ready])


def _bundle(name: str, image: str, port: int) -> dict[str, object]:
    entry = {
        "jobName": "db",
        "image": image,
        "env": {"PGDATA": DATA, "PGPORT": str(port)},
        "secretEnv": {"POSTGRES_PASSWORD": {"secret": name, "key": "postgres"}},
        "container": {"network": "host", "volumes": {DATA: "data"}},
        "readiness": {"exec": ["pg_isready", "-h", "127.0.0.1"], "periodSeconds": 2},
        "requirements": {"requiredHostPorts": [f"{port}/tcp"]},
    }
    return {"persistentVolumes": True, "volumes": ["data"], "jobs": [entry]}


def _repair_roles(host: str, spec: PostgresSpec, passwords: dict[str, str]) -> None:
    """Compare and fix, without effects: after a restore, the same statements have to run again."""

    def connect(role: str) -> psycopg.Connection:
        base = "dbname=postgres connect_timeout=10"
        return psycopg.connect(base, host=host, port=spec.port, user=role, password=passwords[role], autocommit=True)

    with connect("postgres") as admin:
        for role in spec.roles:
            if not admin.execute("SELECT FROM pg_roles WHERE rolname = %s", [role]).rowcount:
                admin.execute(SQL("CREATE ROLE {}").format(Identifier(role)))
            if not admin.execute("SELECT FROM pg_database WHERE datname = %s", [role]).rowcount:
                admin.execute(SQL("CREATE DATABASE {0} OWNER {0}").format(Identifier(role)))
            try:
                connect(role).close()
            except psycopg.OperationalError:
                print(f"setting the password of {role}")
                digest = admin.pgconn.encrypt_password(passwords[role].encode(), role.encode()).decode()
                admin.execute(SQL("ALTER ROLE {} LOGIN PASSWORD {}").format(Identifier(role), digest))
