"""The undocumented parts of libraries that rmctl uses still exist, and still have the expected shape.

`pyproject.toml` sets an upper bound for each. Before you raise one, run this file with the new version.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import closing
from importlib import metadata
from typing import Any

import psycopg
import pytest
from psycopg import generators, pq
from psycopg.adapt import PyFormat, Transformer
from psycopg.conninfo import conninfo_attempts
from psycopg.errors import error_from_result
from sqlalchemy import Column, MetaData, Table, bindparam

from rmctl.store.cluster.postgres.driver import Driver, TimedOut
from rmctl.store.db.scopes import pinned_columns
from tests.architecture.tree import project
from tests.support import postgres


def connect(timeout_seconds: float = 60) -> closing[Driver]:
    return closing(Driver.open({"conninfo": postgres.shared().url()}, timeout_seconds))


@pytest.mark.parametrize("library", ["psycopg", "pydantic", "sqlalchemy"])
def test_the_upper_bound_is_the_minor_version_after_the_tested_one(library: str) -> None:
    declaration = project()["project"]
    requirements = [*declaration["dependencies"], *declaration["optional-dependencies"]["postgres"]]
    (requirement,) = (line for line in requirements if line.startswith((f"{library}>", f"{library}[")))
    major, minor = metadata.version(library).split(".")[:2]
    assert requirement.partition(",")[2] == f"<{major}.{int(minor) + 1}"


def test_a_column_that_an_update_assigns_is_not_pinned() -> None:
    jobs = Table("jobs", MetaData(), Column("uid"), Column("node"))
    update = jobs.update().where(jobs.c.uid == bindparam("b_uid"), jobs.c.node == bindparam("b_old"))
    assert pinned_columns(update.values(node=bindparam("b_new"))) == {"uid": "b_uid"}


@pytest.mark.parametrize(
    ("function", "required"),
    [
        (generators.send, ["pgconn"]),
        (generators.fetch_many, ["pgconn"]),
        (error_from_result, ["result"]),
        (conninfo_attempts, ["params"]),
        (psycopg.Connection.wait, ["self", "gen"]),
        (Transformer.dump_sequence, ["self", "params", "formats"]),
        (Transformer.set_pgresult, ["self", "result"]),
        (Transformer.load_rows, ["self", "row0", "row1", "make_row"]),
        (pq.PGconn.enter_pipeline_mode, ["self"]),
        (pq.PGconn.send_query_params, ["self", "command", "param_values"]),
        (pq.PGconn.send_prepare, ["self", "name", "command"]),
        (pq.PGconn.send_query_prepared, ["self", "name", "param_values"]),
        (pq.PGconn.pipeline_sync, ["self"]),
        (pq.PGconn.exit_pipeline_mode, ["self"]),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_psycopg_function_requires_the_arguments_that_we_pass(
    function: Callable[..., Any], required: list[str]
) -> None:
    parameters = inspect.signature(function).parameters.values()
    assert [parameter.name for parameter in parameters if parameter.default is parameter.empty] == required


def test_a_transformer_exposes_the_types_and_formats_of_the_last_row() -> None:
    transformer = Transformer()
    values = transformer.dump_sequence([1, None], [PyFormat.AUTO] * 2)
    assert ([value and bytes(value) for value in values], transformer.types, transformer.formats) == (
        [b"\0\1", None],
        (psycopg.postgres.types["int2"].oid, 0),
        [pq.Format.BINARY, pq.Format.TEXT],
    )


def test_conninfo_attempts_returns_the_parameters_of_each_host_in_order() -> None:
    attempts = conninfo_attempts({"host": "/first,/second", "port": "1,2", "dbname": "fleet"})
    assert attempts == [
        {"host": "/first", "port": "1", "dbname": "fleet"},
        {"host": "/second", "port": "2", "dbname": "fleet"},
    ]


@pytest.mark.needs("postgres")
def test_fetch_many_returns_the_results_of_one_command_at_a_time() -> None:
    with connect() as driver:
        pgconn = driver.pgconn
        pgconn.enter_pipeline_mode()
        for command in (b"SELECT 1", b"SELECT 1 / 0", b"SELECT 2"):
            pgconn.send_query_params(command, None)
        pgconn.pipeline_sync()
        driver.wait(generators.send(pgconn))
        (rows,), (error,), (skipped,), (sync,) = (driver.wait(generators.fetch_many(pgconn)) for _ in range(4))
    assert [pq.ExecStatus(reply.status).name for reply in (rows, error, skipped, sync)] == [
        *("TUPLES_OK", "FATAL_ERROR", "PIPELINE_ABORTED", "PIPELINE_SYNC")
    ]
    assert (rows.ntuples, rows.command_tuples, rows.nfields, rows.fname(0)) == (1, 1, 1, b"?column?")
    assert type(error_from_result(error)) is psycopg.errors.DivisionByZero


@pytest.mark.needs("postgres")
def test_fetch_many_returns_the_error_that_explains_a_closed_connection() -> None:
    with connect() as driver:
        postgres.query(postgres.shared().url(), f"SELECT pg_terminate_backend({driver.info.backend_pid}, 10000)")
        with pytest.raises(psycopg.errors.AdminShutdown):
            driver.execute("SELECT 1")


@pytest.mark.needs("postgres")
def test_a_cursor_waits_through_the_connection_which_resumes_it_while_the_socket_is_silent() -> None:
    """`Driver.wait` relies on both for its deadline. Another session holds the lock, so no response ever comes."""
    with connect() as holder, connect(timeout_seconds=0.01) as waiter:
        holder.run_script("SELECT pg_advisory_lock(1)")
        with pytest.raises(TimedOut):
            waiter.run_script("SELECT pg_advisory_lock(1)")
