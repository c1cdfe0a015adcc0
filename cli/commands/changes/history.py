"""`rmctl history`: the earlier specs of a resource, and how they fared."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import single_target
from rmctl.cli.output.formats import emit
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out_lines, say
from rmctl.cli.views.wire import World, moment
from rmctl.resources.durations import format_duration
from rmctl.resources.records.images import SHORT_DIGEST
from rmctl.resources.records.messages import shortened

HEADER: tuple[str, ...] = ("GENERATION", "AGE", "BY", "CHANGED", "RESULT")
PRIVATE = (".env", ".parameters", ".files")
"""Parts of fields whose values are not shown in the table: they may be secret, or long."""
LONGEST_VALUE = 40
Item = dict[str, Any]


def history(
    context: typer.Context,
    what: Annotated[list[str], typer.Argument(metavar="KIND NAME", help="KIND NAME or KIND/NAME")],
) -> int:
    """List the last ten specs of a resource, newest first; with -o json or yaml, in full."""
    session: Session = context.obj
    form = session.output("json", "yaml", "jsonpath")
    target = single_target(what, session.kind)
    answer = session.client.get(f"{paths.item(target, target.project or session.project)}/history")
    if form:
        emit(answer, form)
        return 0
    world = World(session.now())
    items = answer.get("items", [])
    rows = [HEADER, *(_cells(item, world) for item in items)]
    if any(item.get("images") for item in items):
        digests = ("DIGEST", *map(_digests, items))
        rows = [(*row[:3], digest, *row[3:]) for row, digest in zip(rows, digests, strict=True)]
    out_lines(lines(rows))
    left = world.since(answer.get("restorableUntil"))
    if left is not None:
        say(session.scope_commands(f"{target} is deleted; for {format_duration(-left)} more: rmctl undo {target}"))
    return 0


def _cells(item: Item, world: World) -> tuple[str, ...]:
    number = item.get("generation")
    return (
        f"{number} (now)" if item.get("present") else str(number),
        world.age(item.get("time")),
        str(item.get("by") or "-"),
        _changed(item),
        _result(item),
    )


def _digests(item: Item) -> str:
    images = item.get("images") or ()
    short = [(image.get("entry"), str(image.get("digest"))[:SHORT_DIGEST]) for image in images]
    return ", ".join(f"{entry}={digest}" if len(short) > 1 else digest for entry, digest in short) or "-"


def _changed(item: Item) -> str:
    if item.get("repeats"):
        return f"generation {item['repeats']} again"
    changes = item.get("changes") or ()
    if not changes:
        return "created" if item.get("generation") == 1 else "-"
    more = f" and {len(changes) - 1} more" if len(changes) > 1 else ""
    return f"{_change(changes[0])}{more}"


def _change(change: Item) -> str:
    field, old, new = str(change.get("field")), change.get("old"), change.get("new")
    if field == "restartedAt":
        return "restarted"
    if old is None or new is None:
        return f"{field} {'added' if old is None else 'removed'}"
    texts = [str(value) for value in (old, new)]
    plain = all(isinstance(value, str | int | float) for value in (old, new)) and max(map(len, texts)) <= LONGEST_VALUE
    return f"{field} {texts[0]} → {texts[1]}" if plain and not any(part in f".{field}" for part in PRIVATE) else field


def _result(item: Item) -> str:
    written, ready = moment(item.get("time")), moment(item.get("readyTime"))
    found = [shortened(str(item["problem"])).partition(". ")[0]] if item.get("problem") else []
    if ready is not None and not (item.get("present") and found):
        found = [f"ready after {format_duration(ready - written)}" if written is not None else "ready"]
    if item.get("undoneBy"):
        found.append(f"undone by {item['undoneBy']}")
    return "; ".join(found) or "-"
