"""The effect driver for cloud instances, which launches at most one instance per effect even if responses are lost."""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from threading import Lock
from types import MappingProxyType

from rmctl.controllers.cloud.provider_requests import (
    JOIN_TOKEN,
    POWERED_OFF,
    SHUTTING_DOWN,
    STOPPED,
    UNLISTED,
    CloudInstance,
    MachineRequest,
    RejectionCode,
    client_token,
)
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.providers.machines.cloud import ANY, EFFECT_TAG, FLEET_TAG, CallFailed, Cloud, tags_of
from rmctl.controllers.runtime.driver import RemoteCheck, Safety
from rmctl.controllers.runtime.retry import exponential_delay
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.cloud_traits import settings_table, traits_of
from rmctl.resources.records.effect import (
    Absent,
    Applied,
    ApplyResult,
    Deferred,
    EffectRecord,
    Observation,
    Rejected,
    Unknown,
)
from rmctl.resources.records.effect_kinds import CHECK_MACHINE, RUN_MACHINE, TERMINATE, TERMINATE_MACHINE
from rmctl.resources.validation import Invalid, parse
from rmctl.store.environment import Environment

SETTLE_SECONDS = 300.0
"""The maximum time for a call whose response was lost to take effect, and for its instance to be listed."""
TOKEN_TTL_SECONDS = 23 * 3600.0
"""How long providers are guaranteed to honour an idempotency token. OCI promises 24 hours from first use."""
RETRY_SECONDS = 10.0
MIN_DELAY_SECONDS = 0.001
"""A shorter delay may vanish when it is added to a Unix time, and the effect would be retried in a tight loop."""
MIN_THROTTLE_SECONDS, MAX_THROTTLE_SECONDS = 2.0, 60.0
MIN_TERMINATION_RETRY_SECONDS, MAX_TERMINATION_RETRY_SECONDS = 5.0, 300.0
MIN_CHECK_SECONDS, MAX_CHECK_SECONDS = 5.0, 60.0
FORCE_AFTER_SECONDS = 120.0
"""How long a provider file may take to shut an instance down before it is told to cut the power."""
STILL_RUNNING = "STILL_RUNNING"
"""The error code for a termination that the provider has accepted but not performed."""
REDACTED = "[join token]"
UNSETTLED = "UNSETTLED"
"""The error code while the driver waits to see whether an earlier call, whose response was lost, takes effect."""


class StillRunning(Exception):
    """An instance still exists after the call that should have terminated it."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


@dataclass
class CallHistory:
    """This process's record of the calls made for one effect."""

    since: float
    """The monotonic time at which this process first saw the effect."""
    attempt: int = 0
    unsettled: dict[int, float] = field(default_factory=dict)
    """Maps each attempt whose outcome is unknown to the monotonic time until which it may still take effect."""
    rejection: Rejected | None = None
    """A rejection of the launch, which is withheld while an earlier attempt might still create an instance."""
    error: str = "the server that sent it did not record a response"
    """Why the outcome of the last call is unknown."""
    is_never_resent: bool = False
    """The record shows an unknown outcome on a cloud without tokens, so other servers now only observe as well."""


@dataclass
class ThrottleBackoff:
    """The backoff for a throttled region: when it ends, and its most recent duration."""

    until: float = 0.0
    seconds: float = 0.0


class MachineDriver:
    """Launches and terminates instances in one cloud.

    If the response to a launch is lost, the launch is resent with the same idempotency token, so that it cannot create
    a second instance. The lost call may still take effect for up to `settle_seconds`, so a rejection of the retry is
    not reported as final until that time has passed. Correctness does not depend on in-memory state: after a restart,
    the driver assumes that every earlier call may still take effect.

    On a cloud without tokens, such a launch is not resent. The driver looks for its instance for `settle_seconds`, and
    then rejects it.

    A termination is never rejected. It is retried until the provider confirms that the instance is gone.
    """

    creates = frozenset({RUN_MACHINE})
    safe: Mapping[str, Safety] = MappingProxyType(
        {
            RUN_MACHINE: "observation",
            CHECK_MACHINE: "observation",
            TERMINATE_MACHINE: "condition",
            TERMINATE: "condition",
        }
    )

    def __init__(
        self,
        cloud: Cloud,
        environment: Environment,
        *,
        fleet: str,
        join_token: Callable[[str], str],
        settle_seconds: float = SETTLE_SECONDS,
    ) -> None:
        """`join_token` maps an effect id to its join token, and must be deterministic."""
        self.provider = cloud.provider
        self.traits = traits_of(cloud.provider)
        self._cloud = cloud
        self._environment = environment
        self._started_at = environment.now()
        self.fleet = fleet
        self._join_token = join_token
        self.settle_seconds = settle_seconds
        self._lock = Lock()
        self._calls: dict[str, CallHistory] = {}
        self._backoffs: dict[str, ThrottleBackoff] = {}

    @property
    def region(self) -> str:
        """The default region, for instance ids that do not include one."""
        return self._cloud.region

    def list_all(self, region: str) -> tuple[CloudInstance, ...]:
        """List this fleet's instances in a region, including recently terminated ones. Raises CallFailed."""
        return self._cloud.list_all(region, {FLEET_TAG: self.fleet})

    def list_fleets(self, region: str) -> tuple[CloudInstance, ...]:
        """Like `list_all`, but includes the instances of other fleets."""
        return self._cloud.list_all(region, {FLEET_TAG: ANY})

    def billing_period(self) -> float:
        """Raises CallFailed."""
        return self._cloud.billing_period()

    def console_output(self, provider_id: str, launch: EffectRecord) -> str:
        """Return the tail of an instance's console output, with its join token redacted. Raises CallFailed."""
        join = self._join_token(launch.id)
        user_data = str(launch.request.get("userData", "")).replace(JOIN_TOKEN, join)
        return _redacted(self._cloud.console_output(*self._split(provider_id)), join, user_data)

    def observe(self, effect: EffectRecord, reader: FleetReader) -> RemoteCheck:
        is_launch = effect.kind == RUN_MACHINE
        wanted = not effect.cancelled and (not is_launch or _owner_exists(effect, reader))
        facts = reader.facts(effect.target) if is_launch and self.traits.has_incomplete_listings else None
        return partial(self._observe, effect, wanted=wanted, is_connected=facts is not None and facts.connected)

    def _observe(self, effect: EffectRecord, *, wanted: bool, is_connected: bool) -> Observation:
        """Ask the provider whether the launch or termination has taken effect, and return Applied if it has.

        Otherwise the result is normally Absent, and the runtime resends the call. However, the call is not resent if
        the effect was cancelled, its node is being deleted, or the launch was rejected or has expired. In those cases,
        Absent would close the effect while an earlier call, whose response was lost, could still create an instance.
        To avoid leaking that instance, the result is Unknown until `settle_seconds` have passed since that call.
        """
        if effect.kind == CHECK_MACHINE:
            return Absent()
        calls = self._history_of(effect)
        if effect.kind == RUN_MACHINE and effect.cancelled and not calls.unsettled:  # no call has reached the provider
            self._forget(effect)
            return Absent()
        if self._needs_no_lookup(effect, calls):
            return Absent()
        try:
            provider_id = self._find_launched(effect, calls) if effect.kind == RUN_MACHINE else self._find_ended(effect)
        except CallFailed as error:
            call = "launch" if effect.kind == RUN_MACHINE else "termination"
            return Unknown(f"cannot check whether the {call} succeeded: {error}", error.kind)
        if provider_id is not None:
            self._forget(effect)
            return Applied(provider_id)
        if is_connected and calls.rejection is None:  # the instance exists, and only a listing can supply its ID
            calls.unsettled[0] = self._settled_at()
            return Unknown(f"the agent has connected, but {self.provider} does not list its instance", UNSETTLED)
        remaining = self._unsettled_seconds(calls)
        if remaining and (not wanted or calls.rejection is not None or self._expired(effect, calls)):
            message = f"not found; an earlier call may still succeed for {format_duration(remaining)}"
            if self.traits.lacks_launch_tokens:
                left = format_duration(math.ceil(remaining))
                message = f"the outcome is unknown ({calls.error}); looking for its instance for another {left}"
            return Unknown(message, UNSETTLED) if calls.rejection is None else _unsettled(calls.rejection)
        if not wanted:
            self._forget(effect)
        return Absent()

    def _needs_no_lookup(self, effect: EffectRecord, calls: CallHistory) -> bool:
        """A failed lookup would make the outcome of a deferred launch unknown, or hold back a termination."""
        if effect.kind == RUN_MACHINE:
            return self.traits.lacks_launch_tokens and not calls.unsettled
        return self.traits.has_incomplete_listings

    def apply(self, effect: EffectRecord) -> ApplyResult:
        """Send one launch, check or termination request to the provider.

        If a launch is rejected while an earlier attempt might still create an instance, the result is Unknown. The
        rejection is saved, and returned by a later call once that is no longer possible.
        """
        if effect.kind == CHECK_MACHINE:
            return self._check(effect)
        calls = self._history_of(effect)
        if calls.rejection is not None:
            self._forget(effect)
            return calls.rejection
        calls.unsettled[effect.attempts] = math.inf
        try:
            result = self._launch(effect, calls) if effect.kind == RUN_MACHINE else self._terminate(effect, calls)
        finally:
            calls.unsettled[effect.attempts] = self._settled_at()
        if isinstance(result, Unknown):
            calls.error = result.reason
            return result
        calls.unsettled.pop(effect.attempts, None)
        remaining = self._unsettled_seconds(calls)
        if effect.kind == RUN_MACHINE and isinstance(result, Rejected) and remaining:
            calls.rejection = result
            return _unsettled(result)
        if not isinstance(result, Deferred):
            self._forget(effect)
        return result

    def _launch(self, effect: EffectRecord, calls: CallHistory) -> ApplyResult:
        try:
            request = parse(MachineRequest, effect.request, path="request")
        except Invalid as invalid:
            return _rejected("INVALID", str(invalid))
        if not request.region:
            where = f"tier {request.tier} or in the [{settings_table(self.provider)}] section of the server settings"
            return _rejected("INVALID", f"no region is set in {where}")
        if effect.attempts > 1 and self._expired(effect, calls):
            if self.traits.lacks_launch_tokens:
                return _rejected("EXPIRED", f"the outcome is unknown ({calls.error}), and no instance was listed")
            return _rejected("EXPIRED", "the launch has an unknown outcome and is too old to retry")
        held = self._throttled(request.region) or self._find_sent_since_backup(effect, calls)
        return held or self._send_launch(effect, request, calls)

    def _find_sent_since_backup(self, effect: EffectRecord, calls: CallHistory) -> ApplyResult | None:
        """A restored record may show no attempt although one was made, and without tokens a second would succeed."""
        if not self.traits.lacks_launch_tokens or effect.created_at >= self._started_at:
            return None
        try:
            provider_id = self._find_launched(effect, calls)
        except CallFailed as error:
            return self._defer(effect.request["region"], error, str(error))
        return calls.rejection if provider_id is None else Applied(provider_id)

    def _send_launch(self, effect: EffectRecord, request: MachineRequest, calls: CallHistory) -> ApplyResult:
        join = self._join_token(effect.id)
        sent = request.model_copy(update={"user_data": request.user_data.replace(JOIN_TOKEN, join)})
        token = client_token(effect.id, effect.request)
        try:
            machine = self._cloud.launch(token, sent, tags_of(self.fleet, effect.id, request))
        except CallFailed as error:
            message = _redacted(str(error), join, sent.user_data)
            match error.kind:
                case "UNKNOWN":
                    return Unknown(message, error.kind)
                case "LATER" | "THROTTLED":
                    return self._defer(request.region, error, message)
                case "NOT_FOUND":
                    return _rejected("INVALID", message)
                case "MISMATCH":  # an earlier call with this token may have launched a machine
                    calls.unsettled[0] = self._settled_at()
                    return _rejected("EXPIRED", message)
                case "TERMINATED":  # the token's only instance has ended, whichever call launched it
                    calls.unsettled = {}
                    return _rejected("TERMINATED", message)
                case code:
                    return _rejected(code, message)
        self._clear_backoff(request.region)
        if machine.exists:
            return Applied(machine.provider_id)
        calls.unsettled = {}
        return _ended(machine)

    def _terminate(self, effect: EffectRecord, calls: CallHistory) -> ApplyResult:
        provider_id = effect.request.get("providerId") or ""
        region, _ = self._split(provider_id)
        deferred = self._throttled(region)
        if deferred is not None:
            return deferred
        try:
            if self.traits.has_incomplete_listings and provider_id:
                return self._terminate_until_unlisted(effect, provider_id)
            listed = () if provider_id else self._launched_by(effect, region)
            launched = [provider_id] if provider_id else [machine.provider_id for machine in listed if machine.exists]
            confirmed = [self._terminate_one(machine) for machine in launched]
        except StillRunning as running:
            return _retry_termination(effect, str(running), running.code)
        except CallFailed as error:
            match error.kind:
                case "UNKNOWN":
                    return Unknown(str(error), error.kind)
                case "THROTTLED":
                    return self._defer(region, error, str(error))
                case code:
                    return _retry_termination(effect, str(error), code)
        self._clear_backoff(region)
        remaining = calls.since + self.settle_seconds - self._environment.monotonic()
        if (launched and all(confirmed)) or remaining <= 0:
            return Applied(", ".join(launched))
        message = f"the instance is not listed; it will be considered terminated in {format_duration(remaining)}"
        return Deferred(message, min(remaining, RETRY_SECONDS))

    def _terminate_until_unlisted(self, effect: EffectRecord, provider_id: str) -> ApplyResult:
        """Succeed once a forced call has returned and the instance is not listed. Raises StillRunning or CallFailed.

        A call without `force` may only have shut the instance down, which a listing that omits it would not reveal.
        """
        region, name = self._split(provider_id)
        force = self._environment.now() >= effect.created_at + FORCE_AFTER_SECONDS
        self._cloud.terminate(region, name, force=force)
        self._clear_backoff(region)
        machine = self._cloud.find(region, name)
        if machine is not None and machine.exists:
            if force:
                raise StillRunning(f"the termination was accepted, but the instance is {machine.state}", STILL_RUNNING)
            return Deferred(f"{provider_id} is shutting down", MIN_CHECK_SECONDS)
        if not force:
            self._cloud.terminate(region, name, force=True)
        return Applied(provider_id)

    def _terminate_one(self, provider_id: str) -> bool:
        """Terminate one instance. Returns False if it is not found, which may mean that it is not visible yet.

        Raises StillRunning or CallFailed.
        """
        region, name = self._split(provider_id)
        try:
            self._cloud.terminate(region, name)
        except CallFailed as error:
            if error.kind not in ("NOT_FOUND", "TERMINATED"):
                raise
            machine = self._find(region, name)
            if machine is not None and machine.exists:
                raise StillRunning(str(error), error.kind) from None
            return machine is not None
        machine = self._cloud.find(region, name)
        if machine is not None and machine.exists:
            raise StillRunning(f"the termination was accepted, but the instance is {machine.state}", STILL_RUNNING)
        return True

    def _check(self, effect: EffectRecord) -> ApplyResult:
        """Look up the node's instance, and defer the effect unless the instance has ended."""
        provider_id = effect.request["providerId"]
        region, name = self._split(provider_id or f"{effect.request['region']}/")
        delay = exponential_delay(effect.attempts, MIN_CHECK_SECONDS, MAX_CHECK_SECONDS)
        deferred = self._throttled(region)
        if deferred is not None:
            return deferred
        try:
            machine = self._find(region, name) if name else next(iter(self._launched_by(effect, region)), None)
        except CallFailed as error:
            if error.kind == "THROTTLED":
                return self._defer(region, error, str(error))
            return Deferred(str(error), delay, error.kind)
        if machine is None:  # it is either not visible yet, or ended long ago
            if self.traits.has_incomplete_listings:
                return Deferred("the instance is not listed", delay, UNLISTED)
            is_settled = self._environment.now() >= effect.created_at + self.settle_seconds
            return Applied("no longer listed") if is_settled else Deferred("the instance is not listed", delay)
        if machine.exists:
            code = STOPPED if machine.state == "stopped" else ""
            return Deferred(f"{machine.provider_id} is {machine.state}", delay, code)
        if machine.state == "ending":
            code = "" if machine.shut_down_itself else SHUTTING_DOWN
            return Deferred(f"{machine.provider_id} is shutting down", MIN_CHECK_SECONDS, code)
        if machine.shut_down_itself:
            return Rejected(f"{machine.provider_id} was shut down from its own operating system", POWERED_OFF)
        return Applied(f"{machine.provider_id} has ended" + (f" ({machine.message})" if machine.message else ""))

    def _find(self, region: str, name: str) -> CloudInstance | None:
        # OCI also reports "not found" for a missing permission. A list call, unlike a lookup, fails in that case.
        return self._cloud.find(region, name) or next(
            (listed for listed in self.list_all(region) if listed.provider_id == f"{region}/{name}"), None
        )

    def _find_launched(self, effect: EffectRecord, calls: CallHistory) -> str | None:
        """Return the id of the instance that this effect launched, or None if no such instance is running.

        If the instance was launched but has already terminated, save a rejection for the next `apply` to return.
        """
        region = effect.request["region"]
        machines = self._cloud.list_all(region, {FLEET_TAG: self.fleet, EFFECT_TAG: effect.id}) if region else ()
        existing = next((machine for machine in machines if machine.exists), None)
        if existing is None and machines:
            calls.unsettled = {}
            calls.rejection = _ended(machines[0])
        return None if existing is None else existing.provider_id

    def _find_ended(self, effect: EffectRecord) -> str | None:
        """Return the instance's ID if it is already gone, otherwise None."""
        provider_id = effect.request.get("providerId")
        machine = self._cloud.find(*self._split(provider_id)) if provider_id else None
        return None if machine is None or machine.exists else machine.provider_id

    def _launched_by(self, effect: EffectRecord, region: str) -> list[CloudInstance]:
        """Return the instances that were launched for the node that owns this effect."""
        return [machine for machine in self.list_all(region) if machine.effect.startswith(f"{effect.uid}:")]

    def _split(self, provider_id: str) -> tuple[str, str]:
        """Split a provider id into region and instance id. The region defaults to the configured region."""
        region, _, machine = provider_id.rpartition("/")
        return region or self._cloud.region, machine

    def _history_of(self, effect: EffectRecord) -> CallHistory:
        """Return the effect's call history, creating it if necessary.

        Attempts that this process did not make, such as those before a restart, have an unknown outcome. They are
        treated as if their responses had been lost just now.
        """
        now = self._environment.monotonic()
        with self._lock:
            calls = self._calls.get(effect.id)
            if calls is None or effect.attempts <= 1:
                calls = self._calls[effect.id] = CallHistory(now)
            if calls.attempt < effect.attempts - 1 and not calls.is_never_resent:
                calls.unsettled[0] = now + self.settle_seconds
            calls.attempt = effect.attempts
            calls.is_never_resent |= self.traits.lacks_launch_tokens and effect.state == "indeterminate"
            return calls

    def _forget(self, effect: EffectRecord) -> None:
        with self._lock:
            self._calls.pop(effect.id, None)

    def _settled_at(self) -> float:
        """Return the time until which a call that has just ended may still take effect."""
        return self._environment.monotonic() + self.settle_seconds

    def _unsettled_seconds(self, calls: CallHistory) -> float:
        """Return how many more seconds an earlier call with an unknown outcome may still take effect, or 0.

        Must not be called while a request for this effect is in flight.
        """
        remaining = max(calls.unsettled.values(), default=0.0) - self._environment.monotonic()
        return min(max(remaining, 0.0), self.settle_seconds)

    def _expired(self, effect: EffectRecord, calls: CallHistory) -> bool:
        """Return True if resending the launch could create a second instance, because no token protects it."""
        if effect.kind != RUN_MACHINE:
            return False
        if self.traits.lacks_launch_tokens:
            return any(attempt != effect.attempts for attempt in calls.unsettled)
        return self._environment.now() - effect.created_at > TOKEN_TTL_SECONDS

    def _throttled(self, region: str) -> Deferred | None:
        with self._lock:
            remaining = self._backoffs.get(region, ThrottleBackoff()).until - self._environment.monotonic()
        message = f"{self.provider} is throttling requests in {region}"
        return Deferred(message, remaining, "THROTTLED") if remaining >= MIN_DELAY_SECONDS else None

    def _defer(self, region: str, error: CallFailed, message: str) -> Deferred:
        if error.kind != "THROTTLED":
            return Deferred(message, RETRY_SECONDS, error.kind)
        with self._lock:
            backoff = self._backoffs.setdefault(region, ThrottleBackoff())
            backoff.seconds = min(max(2 * backoff.seconds, MIN_THROTTLE_SECONDS), MAX_THROTTLE_SECONDS)
            seconds = backoff.seconds * (0.5 + self._environment.random().random())
            backoff.until = self._environment.monotonic() + seconds
        return Deferred(message, seconds, error.kind)

    def _clear_backoff(self, region: str) -> None:
        with self._lock:
            self._backoffs.pop(region, None)


def _owner_exists(effect: EffectRecord, reader: FleetReader) -> bool:
    """Return True if the effect's owner exists and is not being deleted."""
    owner = reader.find(effect.owner)
    return owner is not None and owner.uid == effect.uid and not owner.deleting


def _rejected(code: RejectionCode, message: str) -> Rejected:
    return Rejected(message, code)


def _unsettled(rejection: Rejected) -> Unknown:
    """Return an Unknown result that carries the rejection's message and code.

    The effect stays open, but the node's jobs can see the error and move on without waiting for it to become final.
    """
    return Unknown(rejection.error, rejection.code)


def _retry_termination(effect: EffectRecord, message: str, code: str) -> Deferred:
    delay = exponential_delay(effect.attempts, MIN_TERMINATION_RETRY_SECONDS, MAX_TERMINATION_RETRY_SECONDS)
    return Deferred(message, delay, code)


def _ended(machine: CloudInstance) -> Rejected:
    reason = machine.message or machine.reason or "no reason given"
    return _rejected(
        machine.reason or "TERMINATED", f"{machine.provider_id} was launched but has since terminated: {reason}"
    )


def _redacted(text: str, join: str, user_data: str) -> str:
    """Redact the join token and user data, in case an error quotes the request."""
    for secret in (user_data, base64.b64encode(user_data.encode()).decode(), join):
        text = text.replace(secret, REDACTED) if secret else text
    return text
