"""Discovers and validates placement plugins from entry points and files."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib import metadata, util
from pathlib import Path
from typing import NamedTuple

from rmctl.placement.plugins.interface import Plugin, Scorer
from rmctl.placement.plugins.sandbox import MAX_MESSAGE_CHARS, describe_value, sanitize_message
from rmctl.placement.policy import CRITERION_NAMES
from rmctl.resources.validation import FieldError, Invalid

GROUP = "rmctl.placement"
FIELD = "settings.placement.plugins"


class PluginSource(NamedTuple):
    """An entry point or file that provides plugins, and the setting that refers to it."""

    field: str
    name: str
    load: Callable[[], Sequence[object]]

    def error(self, message: str) -> Invalid:
        return Invalid([FieldError(self.field, f"{self.name}{message}")])


def sources(files: Sequence[str]) -> tuple[PluginSource, ...]:
    """Return the installed plugins sorted by name, then the files in order. No plugin code is run."""
    points = sorted(metadata.entry_points(group=GROUP), key=lambda point: point.name)
    installed = [
        PluginSource(FIELD, f"entry point {point.name}", partial(_load_entry_point, point)) for point in points
    ]
    named = [
        PluginSource(f"{FIELD}[{index}]", f'"{name}"', partial(_load_file, index, name))
        for index, name in enumerate(files)
    ]
    return (*installed, *named)


def load(
    plugin_sources: Sequence[PluginSource], on_load: Callable[[int], None] = lambda _number: None
) -> tuple[Plugin, ...]:
    """Load all plugins, calling the callback with each source's index before loading it. Raises Invalid."""
    plugins: list[Plugin] = []
    for number, source in enumerate(plugin_sources):
        on_load(number)
        plugins.extend(_load_source(source))
    ids = [name for plugin in plugins for name in (plugin.id, *(scorer.id for scorer in plugin.scorers))]
    duplicate = next((name for name in ids if ids.count(name) > 1), None)
    if duplicate is not None:
        raise Invalid([FieldError(FIELD, f'duplicate plugin or scorer id "{duplicate}"')])
    reserved = next(
        (scorer.id for plugin in plugins for scorer in plugin.scorers if scorer.id in CRITERION_NAMES), None
    )
    if reserved is not None:
        raise Invalid([FieldError(FIELD, f'scorer id "{reserved}" conflicts with a built-in criterion')])
    invalid = next(
        ((plugin, scorer) for plugin in plugins for scorer in plugin.scorers if not _is_valid_weight(scorer.weight)),
        None,
    )
    if invalid is not None:
        message = (
            f'plugin "{invalid[0].id}": the weight of scorer "{invalid[1].id}" must be a number from 0.001 to 1000000'
        )
        raise Invalid([FieldError(FIELD, f"{message}, not {describe_value(invalid[1].weight)}")])
    return tuple(plugins)


def _load_source(source: PluginSource) -> list[Plugin]:
    try:
        values = source.load()
    except Invalid:
        raise
    except BaseException as error:  # noqa: BLE001  includes SystemExit raised by the plugin
        raise source.error(f": {_format_error(error)}") from None
    if not values:
        raise source.error(" does not define a Plugin")
    plugins = []
    for value in values:
        if not isinstance(value, Plugin):
            raise source.error(" is not a Plugin")
        problem = _type_error(value)
        if problem is not None:
            raise source.error(f": {problem}")
        plugins.append(value)
    return plugins


def _load_entry_point(point: metadata.EntryPoint) -> tuple[object, ...]:
    return (point.load(),)


def _load_file(index: int, name: str) -> tuple[Plugin, ...]:
    """Import the file and return every Plugin that it defines, under any name."""
    path = Path(name)
    spec = util.spec_from_file_location(f"rmctl_plugin_{index}_{path.stem}", path) if path.is_file() else None
    if spec is None or spec.loader is None:
        raise Invalid([FieldError(f"{FIELD}[{index}]", f'"{name}" is not a Python file')])
    module = util.module_from_spec(spec)
    sys.modules[module.__name__] = module
    spec.loader.exec_module(module)
    return tuple(dict.fromkeys(value for value in vars(module).values() if isinstance(value, Plugin)))


def _type_error(plugin: Plugin) -> str | None:
    """Describe the first field that has the wrong type, or return None if all are valid."""
    if not _is_valid_name(plugin.id):
        return f"a plugin id must be a single-line string, not {describe_value(plugin.id)}"
    for field, rules in (("filters", plugin.filters), ("pickers", plugin.pickers)):
        if not _is_function_map(rules):
            return f'plugin "{plugin.id}": {field} must map names to functions'
    if not _is_scorer_list(plugin.scorers):
        return f'plugin "{plugin.id}": scorers must be Scorer objects with an id and a function'
    if not _is_optional_function(plugin.admit):
        return f'plugin "{plugin.id}": admit must be a function'
    return None


def _is_function_map(value: object) -> bool:
    return isinstance(value, Mapping) and all(_is_valid_name(name) and callable(rule) for name, rule in value.items())


def _is_optional_function(value: object) -> bool:
    return value is None or callable(value)


def _is_scorer_list(value: object) -> bool:
    return isinstance(value, tuple | list) and all(map(_is_scorer, value))


def _is_scorer(value: object) -> bool:
    return isinstance(value, Scorer) and _is_valid_name(value.id) and callable(value.score)


def _is_valid_name(value: object) -> bool:
    return type(value) is str and 0 < len(value) <= MAX_MESSAGE_CHARS and value.isprintable()


def _is_valid_weight(weight: object) -> bool:
    """Return True if the weight is a number in the range that can be stored in thousandths."""
    return not isinstance(weight, bool) and isinstance(weight, int | float) and 0.001 <= weight <= 1_000_000


def _format_error(error: BaseException) -> str:
    try:
        text = str(error)
    except BaseException:  # noqa: BLE001  str() runs plugin code
        text = ""
    name = type(error).__name__
    return sanitize_message(f"{name}: {text}" if text else name)
