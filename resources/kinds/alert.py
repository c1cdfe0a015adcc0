"""Alert: notifications about persistent problems and their resolution."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from email.errors import NonASCIILocalPartDefect
from email.headerregistry import HeaderRegistry
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.kinds.job_entry import SecretKey
from rmctl.resources.model import Bool, BrokenRule, Frozen, Instant, Int, Number, Text
from rmctl.resources.quoting import quoted
from rmctl.resources.reasons import list_alerting
from rmctl.resources.records.problem import SERVER_DELAYS
from rmctl.resources.resource import ManagedResource, Spec, Status
from rmctl.resources.selectors import valid_selector

DEFAULT_DELAYS: dict[str, float] = {
    "Available": 30,
    "Lost": 30,
    "Unclaimed": 30,
    "WritesLost": 0,
    "RepeatedExit": 30,
    "RunFailed": 0,
    "RemediationHeld": 0,
    "BackupOverdue": 0,
    "DrillFailed": 0,
    "DrillOverdue": 0,
    "NoStandby": 60,
    "RunOverdue": 300,
    "Stalled": 300,
    "Survives": 300,
    "NotReady": 300,
    "Unschedulable": 600,
    "Underflow": 600,
    "ResilienceDegraded": 900,
    **{reason.rule: reason.seconds for reason in list_alerting()},
    **SERVER_DELAYS,
}
"""How long a condition must persist before it is reported, in seconds, and the reasons that override their nature.

A lost node has the same delay as the bundles it takes down, so that one notification covers both. `NotReady` is a job
that fails its readiness probe. Nothing restarts it, and its bundle stays available while other replicas serve.
"""
UNREADY_SECONDS = 900
"""The default delay for any other problem, which may pass by itself."""
NEEDS_OPERATOR_SECONDS = 300
RESOLVE_AFTER_SECONDS = 600
"""A job that stays up this long is no longer considered to be in a crash loop."""
MAX_MAIL_CHARACTERS = 998


def mail_recipients(value: str) -> tuple[str, ...]:
    """Return the addresses in a `To` header, or an empty tuple if it is malformed or uses group syntax."""
    if len(value) > MAX_MAIL_CHARACTERS:
        return ()
    try:
        header: Any = HeaderRegistry()("To", value)
    except Exception:  # noqa: BLE001  the standard library parser raises arbitrary exceptions on malformed input
        return ()
    malformed = any(not isinstance(defect, NonASCIILocalPartDefect) for defect in header.defects)
    if malformed or any(group.display_name is not None for group in header.groups):
        return ()
    return tuple(address.addr_spec for address in header.addresses)


def _is_plausible(address: str) -> bool:
    return all(address.rpartition("@")) and all(char.isprintable() and not char.isspace() for char in address)


def _address(value: str) -> str:
    if not _is_plausible(value):
        raise ValueError(f'"{value}" is not a valid email address; expected NAME@DOMAIN')
    return value


class Destination(Frozen):
    """An email address, or a secret that holds a webhook URL."""

    mail: Annotated[Text | None, AfterValidator(lambda value: None if value is None else _address(value))] = None
    """An email address. Set exactly one of `mail` and `url`."""
    url: SecretKey | None = None
    """The secret that holds a webhook URL."""
    format: Literal["json", "slack", "discord", "teams", "pagerduty"] = "json"
    """The payload format that the webhook expects."""

    @model_validator(mode="after")
    def _exactly_one_target(self) -> Destination:
        if (self.mail is None) == (self.url is None):
            raise ValueError("expected either mail or url")
        if self.mail is not None and self.format != "json":
            raise ValueError(f'format "{self.format}" applies only to a url, not to mail')
        return self

    @property
    def label(self) -> str:
        """The destination's name in messages and in the status. Never includes the URL, which is secret."""
        if self.url is None:
            return self.mail or ""
        return f"secret {self.url.secret}/{self.url.key}" + ("" if self.format == "json" else f" ({self.format})")


class AlertSpec(Spec):
    """A rule that notifies people when a problem persists, and again when it is resolved."""

    to: Annotated[tuple[Destination, ...], Field(min_length=1, max_length=8)]
    """Where notifications are sent."""
    after: dict[Text, Annotated[Number, Field(ge=0, le=31_536_000)]] | None = None
    """How many seconds a problem must persist before it is reported, per condition or reason. `Ready` covers
    everything that the overview calls a problem. If set, it replaces all of the default rules."""
    selector: Annotated[Text, AfterValidator(valid_selector)] = ""
    """A label selector that restricts the alert to matching resources, such as `team=shop`."""
    repeat_hours: Annotated[Number, Field(ge=0, le=8760)] = 24
    """The interval at which an unresolved problem is reported again. 0 disables reminders."""
    resolve_after_seconds: Annotated[Number, Field(ge=0, le=86_400)] = RESOLVE_AFTER_SECONDS
    """How long a reported problem must stay clear before it is reported as resolved."""
    per_cause: Bool = False
    """Whether to send one notification per root cause, such as a lost node. The cause's later effects send none."""
    scope: Literal["project", "all"] = "project"
    """`project` covers the alert's own project. `all` covers every project, and also pools and nodes. An alert in
    `default` without a `selector` gets `all`, unless a limited token or a Git sync writes it."""

    @classmethod
    def broken_rules(cls, document: Mapping[str, Any]) -> Iterable[BrokenRule]:
        """Check addresses here, not in a field validator, so that a stored alert with a bad address still loads."""
        destinations = document.get("to")
        for index, destination in enumerate(destinations if isinstance(destinations, list) else ()):
            mail = destination.get("mail") if isinstance(destination, dict) else None
            if isinstance(mail, str) and _is_plausible(mail) and not mail_recipients(mail):
                yield BrokenRule(
                    f"to[{index}].mail", f"{quoted(mail)} is not a valid email address; expected NAME@DOMAIN"
                )


class ReportedProblem(Frozen):
    """A problem that has been reported in a notification."""

    uid: Text
    """The UID of the affected resource."""
    resource: Text
    """The affected resource as KIND/NAME, prefixed with its project if it has one."""
    condition: Text
    """The condition or reason that was reported."""
    group: Text = ""
    """An identifier shared by problems with a common cause, such as those of a bundle and its jobs."""
    since: Instant
    """When the problem began."""
    sent_at: Instant
    """When the problem was last reported."""
    message: Int = 0
    """The number of the notification that first reported it, which identifies its PagerDuty incident."""
    cleared_at: Instant | None = None
    """When the problem cleared. It stays open until `resolveAfterSeconds` have passed."""
    recurred: Bool = False
    """Whether the problem has cleared and come back since it was last reported."""
    undelivered: Bool = False
    """Whether the last notification could not be delivered, so that the next one must repeat this problem."""


class Delivery(Frozen):
    """The delivery state of one destination."""

    to: Text
    """The email address, or the name of the secret that holds the URL."""
    generation: Int = 0
    """The alert's generation when the destination received its first notification."""
    message: Int = 0
    """The sequence number of the last notification."""
    sent_at: Instant | None = None
    """When the last notification was queued."""
    delivered_at: Instant | None = None
    """When the destination last accepted a notification."""
    problem: Text = ""
    """Why the last notification has not been delivered."""
    reported: tuple[ReportedProblem, ...] = ()
    """The unresolved problems that have been reported to the destination."""
    ended: tuple[ReportedProblem, ...] = ()
    """The problems that the last notification reports as resolved. Cleared once it is delivered."""


class WatchedProblem(Frozen):
    """A current problem that the alert is tracking."""

    resource: Text
    """The affected resource."""
    reason: Text
    """The condition or reason."""
    due_at: Instant
    """When the problem will be reported, if it persists."""


class AlertStatus(Status):
    """The observed state of an alert."""

    open: Int = 0
    """The number of problems that have lasted long enough to be reported."""
    problems: tuple[WatchedProblem, ...] = ()
    """The current problems that are next due to be reported."""
    timers: dict[Text, Instant | None] = Field(default_factory=dict)
    """When the delay began for each problem whose condition does not say so, by UID and condition. Null while a
    reported cause explains the problem."""
    messages: Int = 0
    """The total number of notifications."""
    last_sent_at: Instant | None = None
    """When a destination last accepted a notification."""
    deliveries: tuple[Delivery, ...] = ()
    """The delivery state of each destination."""


class Alert(ManagedResource[AlertSpec, AlertStatus]):
    """An alert resource."""
