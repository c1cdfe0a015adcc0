"""Filters a decision's changes by type."""

from rmctl.controllers.fleet.changes import (
    AddNode,
    Avoid,
    Block,
    CancelDrain,
    RequestDrain,
    SetCapacity,
    TagSpare,
    Unblock,
)
from rmctl.controllers.runtime.decision import Label


def _changes(decision, *types):
    return tuple(change for change in decision.changes if isinstance(change, types))


def capacities_of(decision):
    return _changes(decision, SetCapacity)


def blocks_of(decision):
    return _changes(decision, Block, Unblock)


def labels_of(decision):
    return _changes(decision, Label)


def spares_of(decision):
    return _changes(decision, TagSpare)


def drains_of(decision):
    return _changes(decision, RequestDrain, CancelDrain)


def machines_of(decision):
    return tuple(change.machine for change in _changes(decision, AddNode))


def avoided_places_of(decision):
    return tuple(change.place for change in _changes(decision, Avoid))
