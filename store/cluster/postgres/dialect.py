"""A SQLAlchemy dialect that gives the store's SQLite statements and tables the same semantics on PostgreSQL."""

# mypy: allow-untyped-calls, no-warn-return-any

from __future__ import annotations

import re
from copy import copy
from typing import Any

from sqlalchemy import Integer, Text
from sqlalchemy.dialects.postgresql.base import PGDDLCompiler, PGTypeCompiler
from sqlalchemy.dialects.postgresql.psycopg import PGCompiler_psycopg, PGDialect_psycopg

FUNCTIONS = """
CREATE FUNCTION json_valid(document text) RETURNS boolean LANGUAGE plpgsql IMMUTABLE
AS 'BEGIN RETURN document::json IS NOT NULL; EXCEPTION WHEN data_exception THEN RETURN false; END';
"""


class Statements(PGCompiler_psycopg):
    def _on_conflict_target(self, clause: Any, **options: Any) -> str:
        """Accept SQLite's upsert clause, which differs only in having no constraint name."""
        clause = copy(clause)
        clause.constraint_target = None
        return super()._on_conflict_target(clause, **options)

    def visit_min_func(self, call: Any, **options: Any) -> str:
        return ("least" if len(call.clauses) > 1 else "min") + self.function_argspec(call, **options)

    def visit_max_func(self, call: Any, **options: Any) -> str:
        return ("greatest" if len(call.clauses) > 1 else "max") + self.function_argspec(call, **options)

    def visit_json_extract_func(self, call: Any, **options: Any) -> str:
        """Extract the value as text. PostgreSQL rejects documents with an escaped NUL anywhere, so replace those."""
        document, path = call.clauses
        steps = ",".join(re.findall(r"-?\w+", path.value))
        return rf"(replace({self.process(document, **options)}, '\u0000', '\ufffd')::json #>> '{{{steps}}}')"


class CatalogStatements(PGCompiler_psycopg):
    """Compiles the queries that reflect the schema. The catalog's functions accept no BIGINT arguments."""

    def render_bind_cast(self, type_: Any, dbapi_type: Any, sqltext: str) -> str:
        if type(type_) is Integer:
            return f"{sqltext}::INTEGER"
        return super().render_bind_cast(type_, dbapi_type, sqltext)


class Tables(PGDDLCompiler):
    def visit_create_index(self, create: Any, *flags: Any, **options: Any) -> str:
        """Use SQLite's condition for a partial index. `postgresql_where` makes every server import this dialect."""
        settings = create.element.dialect_options
        if settings["postgresql"]["where"] is None:
            settings["postgresql"]["where"] = settings["sqlite"]["where"]
        statement: str = super().visit_create_index(create, *flags, **options)
        return statement

    def get_column_specification(self, column: Any, **options: Any) -> str:
        """Sort text bytewise regardless of the database's locale, and omit sequences: the store assigns row IDs."""
        specification: str = super().get_column_specification(column, **options)
        return (
            f'{specification} COLLATE "C"'
            if isinstance(column.type, Text)
            else specification.replace(" SERIAL", " BIGINT")
        )


class Types(PGTypeCompiler):
    def visit_integer(self, type_: Any, **options: Any) -> str:
        """Use BIGINT, because SQLite integers are 64-bit."""
        return self.visit_BIGINT(type_, **options)


class Dialect(PGDialect_psycopg):
    statement_compiler = Statements
    ddl_compiler = Tables
    type_compiler_cls = Types
    supports_statement_cache = True
