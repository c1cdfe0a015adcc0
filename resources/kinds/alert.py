"""Alert: messages to people about problems that last, and about their end."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.kinds.job_entry import SecretKey
from rmctl.resources.model import Frozen, Instant, Int, Number, Text
from rmctl.resources.resource import Resource, Spec, Status
from rmctl.resources.selectors import SelectorError, parse

AFTER: dict[str, float] = {
    "Available": 30,
    "Lost": 30,
    "RunFailed": 0,
    "RemediationHeld": 0,
    "Stalled": 300,
    "Unschedulable": 600,
    "Underflow": 600,
    "ResilienceDegraded": 900,
}
"""How long each condition or reason must last before it is reported, in seconds.

A lost node has the same time as the bundles that it takes with it, so that one message names both."""


def _address(value: str) -> str:
    name, at, host = value.rpartition("@")
    if not (name and at and host) or any(letter.isspace() or not letter.isprintable() for letter in value):
        raise ValueError(f'"{value}" is not a mail address')
    return value


def valid_selector(value: str) -> str:
    try:
        parse(value)
    except SelectorError as error:
        raise ValueError(str(error).removeprefix("selector: ")) from None
    return value


class Destination(Frozen):
    """A mail address, or the secret with the URL of a web hook."""

    mail: Annotated[Text | None, AfterValidator(lambda value: None if value is None else _address(value))] = None
    url: SecretKey | None = None

    @model_validator(mode="after")
    def _one(self) -> Destination:
        if (self.mail is None) == (self.url is None):
            raise ValueError("expected either mail or url")
        return self

    @property
    def label(self) -> str:
        """Its name in messages and in the status: the URL itself is secret."""
        return f"secret {self.url.secret}/{self.url.key}" if self.url is not None else self.mail or ""


class AlertSpec(Spec):
    """`after` names conditions or reasons, with the seconds that they must last."""

    to: Annotated[tuple[Destination, ...], Field(min_length=1, max_length=8)]
    after: dict[Text, Annotated[Number, Field(ge=0, le=31_536_000)]] = Field(default_factory=lambda: dict(AFTER))
    selector: Annotated[Text, AfterValidator(valid_selector)] = ""
    """Labels of the resources."""
    repeat_hours: Annotated[Number, Field(ge=0, le=8760)] = 24
    """A problem is reported again after this time; with 0 never."""
    scope: Literal["project", "all"] = "project"
    """`all`: those of every project, and of pools and nodes."""


class ReportedProblem(Frozen):
    """A problem that a message has named. `resource` is KIND/NAME, with the project before it if it has one."""

    uid: Text
    resource: Text
    condition: Text
    since: Instant
    sent_at: Instant


class Delivery(Frozen):
    """What one destination knows."""

    to: Text
    generation: Int = 0
    """The generation of the alert whose first message it got."""
    message: Int = 0
    """The number of its last message."""
    sent_at: Instant | None = None
    problem: Text = ""
    """Why its last message has not been delivered."""
    reported: tuple[ReportedProblem, ...] = ()
    ended: tuple[ReportedProblem, ...] = ()
    """The problems whose end its last message tells, until that is delivered."""


class WatchedProblem(Frozen):
    """A problem that the alert reports if it lasts until `due_at`."""

    resource: Text
    reason: Text
    due_at: Instant


class AlertStatus(Status):
    """`open` counts the problems that have lasted long enough. `problems` lists those that are due first."""

    open: Int = 0
    problems: tuple[WatchedProblem, ...] = ()
    messages: Int = 0
    last_sent_at: Instant | None = None
    deliveries: tuple[Delivery, ...] = ()


class Alert(Resource[AlertSpec, AlertStatus]):
    """An alert as it was read."""
