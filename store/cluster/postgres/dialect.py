"""Compiles the statements and tables of the store, which are written for SQLite, to the same meaning on PostgreSQL."""

# mypy: allow-untyped-calls, no-warn-return-any

from __future__ import annotations

import re
from copy import copy
from typing import Any

from sqlalchemy import Text
from sqlalchemy.dialects.postgresql.base import PGDDLCompiler, PGTypeCompiler
from sqlalchemy.dialects.postgresql.psycopg import PGCompiler_psycopg, PGDialect_psycopg

FUNCTIONS = """
CREATE FUNCTION json_valid(document text) RETURNS boolean LANGUAGE plpgsql IMMUTABLE
AS 'BEGIN RETURN document::json IS NOT NULL; EXCEPTION WHEN data_exception THEN RETURN false; END';
"""


class Statements(PGCompiler_psycopg):
    def _on_conflict_target(self, clause: Any, **options: Any) -> str:
        """The upsert of SQLite lacks only the name of a constraint."""
        clause = copy(clause)
        clause.constraint_target = None
        return super()._on_conflict_target(clause, **options)

    def visit_min_func(self, call: Any, **options: Any) -> str:
        return ("least" if len(call.clauses) > 1 else "min") + self.function_argspec(call, **options)

    def visit_max_func(self, call: Any, **options: Any) -> str:
        return ("greatest" if len(call.clauses) > 1 else "max") + self.function_argspec(call, **options)

    def visit_json_extract_func(self, call: Any, **options: Any) -> str:
        """The value as text. PostgreSQL refuses a document that has an escaped null character anywhere."""
        document, path = call.clauses
        steps = ",".join(re.findall(r"-?\w+", path.value))
        return rf"(replace({self.process(document, **options)}, '\u0000', '\ufffd')::json #>> '{{{steps}}}')"


class Tables(PGDDLCompiler):
    def get_column_specification(self, column: Any, **options: Any) -> str:
        """Texts are ordered by their bytes, whatever the locale of the database. The store numbers rows itself."""
        found: str = super().get_column_specification(column, **options)
        return f'{found} COLLATE "C"' if isinstance(column.type, Text) else found.replace(" SERIAL", " BIGINT")


class Types(PGTypeCompiler):
    def visit_integer(self, type_: Any, **options: Any) -> str:
        """Integers of SQLite have 64 bits."""
        return self.visit_BIGINT(type_, **options)


class Dialect(PGDialect_psycopg):
    statement_compiler = Statements
    ddl_compiler = Tables
    type_compiler_cls = Types
    supports_statement_cache = True
