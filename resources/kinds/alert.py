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
    """An email address. Set exactly one of `mail` and `url`."""
    url: SecretKey | None = None
    """The secret that holds a webhook URL."""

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
    """A rule that notifies people when a problem persists, and again when it is resolved."""

    to: Annotated[tuple[Destination, ...], Field(min_length=1, max_length=8)]
    """Where notifications are sent."""
    after: dict[Text, Annotated[Number, Field(ge=0, le=31_536_000)]] = Field(default_factory=lambda: dict(AFTER))
    """How many seconds a problem must last before it is reported, by condition or reason. If set, it replaces all of
    the default rules."""
    selector: Annotated[Text, AfterValidator(valid_selector)] = ""
    """A label selector that restricts the alert to matching resources, such as `team=shop`."""
    repeat_hours: Annotated[Number, Field(ge=0, le=8760)] = 24
    """The interval at which an unresolved problem is reported again. 0 disables reminders."""
    scope: Literal["project", "all"] = "project"
    """`project` covers the alert's own project. `all` covers every project, and also pools and nodes."""


class ReportedProblem(Frozen):
    """A problem that a notification has reported."""

    uid: Text
    """The UID of the affected resource."""
    resource: Text
    """The affected resource as KIND/NAME, preceded by its project if it has one."""
    condition: Text
    """The condition or reason that was reported."""
    since: Instant
    """When the problem began."""
    sent_at: Instant
    """When it was last reported."""


class Delivery(Frozen):
    """The delivery state of one destination."""

    to: Text
    """The email address, or the name of the secret that holds the URL."""
    generation: Int = 0
    """The generation of the alert for which the destination received its first notification."""
    message: Int = 0
    """The sequence number of its last notification."""
    sent_at: Instant | None = None
    """When its last notification was sent."""
    problem: Text = ""
    """Why its last notification has not been delivered."""
    reported: tuple[ReportedProblem, ...] = ()
    """The unresolved problems that were reported to it."""
    ended: tuple[ReportedProblem, ...] = ()
    """The problems that its last notification reports as resolved, until that is delivered."""


class WatchedProblem(Frozen):
    """A current problem that the alert is tracking."""

    resource: Text
    """The affected resource."""
    reason: Text
    """The condition or reason."""
    due_at: Instant
    """When the problem is reported if it persists."""


class AlertStatus(Status):
    """The observed state of an alert."""

    open: Int = 0
    """The number of problems that have lasted long enough to be reported."""
    problems: tuple[WatchedProblem, ...] = ()
    """The current problems that are due first."""
    messages: Int = 0
    """The total number of notifications."""
    last_sent_at: Instant | None = None
    """When the last notification was sent."""
    deliveries: tuple[Delivery, ...] = ()
    """The delivery state of each destination."""


class Alert(Resource[AlertSpec, AlertStatus]):
    """An alert as it was read."""
