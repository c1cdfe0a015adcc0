"""Analyzes a SQL statement to determine which rows it can read or change."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeGuard

from sqlalchemy import BinaryExpression, BindParameter, BooleanClauseList, Column, Insert, Select
from sqlalchemy.dialects.sqlite.dml import OnConflictDoUpdate
from sqlalchemy.sql import operators
from sqlalchemy.sql.visitors import iterate

Scope = Mapping[str, Any]
"""The column values that every row touched by a statement has, both before and after it runs.

Columns that are not listed may have any value.
"""


def scope_reader(element: Any, pinned: Mapping[str, str]) -> Callable[[Mapping[str, Any]], Scope]:
    """Return a function that maps the statement's parameters to its scope, given its `pinned_columns`."""
    pins = pinned.items()
    if element.is_insert and dict(pins) == {name: name for name in element.table.c.keys()}:  # noqa: SIM118
        return lambda values: values
    is_update = element.is_update

    def read(values: Mapping[str, Any]) -> Scope:
        scope = {}
        for column, name in pins:  # cheaper than a comprehension, which is a call of its own
            # In an update, a parameter that is named after a column assigns to it.
            if column not in values if is_update else name in values:
                scope[column] = values[name]
        return scope

    return read


def cascades(element: Any) -> tuple[tuple[str, str, str], ...]:
    """Return the tables that a delete cascades to, each with its referencing column and the referenced column."""
    if not element.is_delete:
        return ()
    keys = (key for table in element.table.metadata.tables.values() for key in table.foreign_keys)
    return tuple(
        (key.parent.table.name, key.parent.name, key.column.name) for key in keys if key.references(element.table)
    )


def pinned_columns(element: Any) -> dict[str, str]:
    """Map each column whose value is fixed by a parameter to that parameter's name."""
    if element.is_select:
        return _pinned_by_query(element)
    if element.is_delete:
        return _equalities(element.whereclause, element.table)
    values = element._values or {}  # noqa: SLF001  SQLAlchemy has no public accessor
    assigned = {getattr(key, "name", key): value for key, value in values.items()}
    if not isinstance(element, Insert):
        pins = _equalities(element.whereclause, element.table)
        return {column: name for column, name in pins.items() if column not in assigned}
    if element.select is not None:
        return {}
    upsert: Any = next((clause for clause in iterate(element) if isinstance(clause, OnConflictDoUpdate)), None)
    columns = element.table.c.keys() if upsert is None else upsert.inferred_target_elements
    return {
        column: assigned[column].key if column in assigned else column
        for column in columns
        if column not in assigned or _is_parameter(assigned[column])
    }


def _pinned_by_query(query: Select[Any]) -> dict[str, str]:
    """Return only the equalities that apply to every table in the query and its subqueries."""
    selects = (clause for clause in iterate(query) if isinstance(clause, Select))
    pins = [set(_equalities(s.whereclause, table).items()) for s in selects for table in s.get_final_froms()]
    return dict(sorted(set.intersection(*pins)))


def _equalities(condition: Any, table: object) -> dict[str, str]:
    match condition:
        case BooleanClauseList(operator=operators.and_):
            return {column: name for term in condition for column, name in _equalities(term, table).items()}
        case BinaryExpression(operator=operators.eq, left=Column() as column, right=value) if _is_parameter(value):
            return {column.name: value.key} if column.table is table else {}
        case _:
            return {}


def _is_parameter(value: object) -> TypeGuard[BindParameter[Any]]:
    return isinstance(value, BindParameter) and value.required
