"""The driver of machines: one machine for each effect, whatever answers are lost."""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from threading import Lock
from types import MappingProxyType

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.machine_requests import (
    JOIN_TOKEN,
    RUN,
    TERMINATE,
    Machine,
    MachineRequest,
    Refusal,
    client_token,
)
from rmctl.controllers.providers.machines.cloud import ANY, EFFECT_TAG, FLEET_TAG, CallFailed, Cloud, tags_of
from rmctl.controllers.runtime.driver import Safety
from rmctl.controllers.runtime.retry import exponential_delay
from rmctl.resources.durations import format_duration
from rmctl.resources.records.effect import (
    Absent,
    Answer,
    Applied,
    Deferred,
    EffectRecord,
    Observation,
    Rejected,
    Unknown,
)
from rmctl.resources.validation import Invalid, parse
from rmctl.store.environment import Environment

END = "Terminate"
"""How passes order a termination that know neither the region nor the attempt."""
SETTLE_SECONDS = 300.0
"""The longest that a call can take effect after its answer was lost, and its machine be missing in lists."""
TOKEN_SECONDS = 23 * 3600.0
"""How long providers surely recognise a repeated request. OCI promises 24 hours after the first one."""
LATER_SECONDS = 10.0
LEAST_REST_SECONDS, MOST_REST_SECONDS = 2.0, 60.0
MIN_TERMINATION_RETRY_SECONDS, MAX_TERMINATION_RETRY_SECONDS = 5.0, 300.0
STILL_RUNNING = "STILL_RUNNING"
"""The code of a termination that the provider has accepted, but not carried out."""
REDACTED = "[join token]"
UNSETTLED = "UNSETTLED"
"""The code of an answer that waits for the end of earlier calls. Otherwise it is the meaning of the failed call."""


class StillRunning(Exception):
    """An instance exists after the call that should have terminated it."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


@dataclass
class Calls:
    """What this process knows of the calls for one effect."""

    since: float
    """When it first saw the effect, by the monotonic clock."""
    attempt: int = 0
    doubts: dict[int, float] = field(default_factory=dict)
    """Attempts whose outcome is unknown, and until when each may still have an effect."""
    refusal: Rejected | None = None
    """The answer, once no earlier call can contradict it."""


@dataclass
class Rest:
    """How long no call is made to a region that limits them, and how long the last time."""

    until: float = 0.0
    seconds: float = 0.0


class MachineDriver:
    """Launches and terminates the machines of one cloud.

    A launch whose outcome is unknown is sent again with the same token, which makes no second machine. A refusal counts
    only when no earlier call can still succeed. Nothing depends on what the driver remembers: after a restart it takes
    every earlier call for one that may still have an effect.

    A termination is never rejected. It is retried until the provider shows that the instance is gone.
    """

    creates = frozenset({RUN})
    safe: Mapping[str, Safety] = MappingProxyType({RUN: "token", TERMINATE: "condition", END: "condition"})

    def __init__(
        self,
        cloud: Cloud,
        environment: Environment,
        *,
        fleet: str,
        join_token: Callable[[str], str],
        settle_seconds: float = SETTLE_SECONDS,
    ) -> None:
        """`join_token` returns the join token of an effect by its id: the same one each time."""
        self.provider = cloud.provider
        self._cloud = cloud
        self._environment = environment
        self.fleet = fleet
        self._join_token = join_token
        self.settle_seconds = settle_seconds
        self._lock = Lock()
        self._calls: dict[str, Calls] = {}
        self._rests: dict[str, Rest] = {}

    @property
    def region(self) -> str:
        """That of machines whose id names none."""
        return self._cloud.region

    def list_all(self, region: str) -> tuple[Machine, ...]:
        """The machines of this fleet in a region, with those that have ended lately. Raises CallFailed."""
        return self._cloud.list_all(region, {FLEET_TAG: self.fleet})

    def list_fleets(self, region: str) -> tuple[Machine, ...]:
        """As `list_all`, with the machines of other fleets."""
        return self._cloud.list_all(region, {FLEET_TAG: ANY})

    def console_output(self, provider_id: str, launch: EffectRecord) -> str:
        """The end of an instance's console output, without the join token of its launch. Raises CallFailed."""
        join = self._join_token(launch.id)
        user_data = str(launch.request.get("userData", "")).replace(JOIN_TOKEN, join)
        return _redacted(self._cloud.console_output(*self._split(provider_id)), join, user_data)

    def observe(self, effect: EffectRecord, reader: FleetReader) -> Observation:
        """Look for the machine.

        Absent invites to send the call again. If nobody wants the effect any more, nothing is sent, so that it is
        Absent only once no earlier call can succeed.
        """
        calls = self._see(effect)
        if effect.kind == RUN and effect.cancelled and not calls.doubts:  # no call has reached the provider
            self._forget(effect)
            return Absent()
        try:
            found = self._find_launched(effect, calls) if effect.kind == RUN else self._find_ended(effect)
        except CallFailed as failed:
            call = "launch" if effect.kind == RUN else "termination"
            return Unknown(f"cannot check whether the {call} succeeded: {failed}", failed.meaning)
        if found is not None:
            self._forget(effect)
            return Applied(found)
        wanted = not effect.cancelled and (effect.kind != RUN or _stands(effect, reader))
        left = self._doubtful_seconds(calls)
        if left and (not wanted or calls.refusal is not None or self._expired(effect)):
            waiting = f"not found; an earlier call may still succeed for {format_duration(left)}"
            return Unknown(waiting, UNSETTLED) if calls.refusal is None else _unsettled(calls.refusal)
        if not wanted:
            self._forget(effect)
        return Absent()

    def apply(self, effect: EffectRecord) -> Answer:
        """Make one call. A refused launch is final only if no earlier call can still succeed."""
        calls = self._see(effect)
        if calls.refusal is not None:
            self._forget(effect)
            return calls.refusal
        calls.doubts[effect.attempts] = math.inf
        try:
            answer = self._launch(effect, calls) if effect.kind == RUN else self._terminate(effect, calls)
        finally:
            calls.doubts[effect.attempts] = self._settled_at()
        if isinstance(answer, Unknown):
            return answer
        calls.doubts.pop(effect.attempts, None)
        left = self._doubtful_seconds(calls)
        if effect.kind == RUN and isinstance(answer, Rejected) and left:
            calls.refusal = answer
            return _unsettled(answer)
        if not isinstance(answer, Deferred):
            self._forget(effect)
        return answer

    def _launch(self, effect: EffectRecord, calls: Calls) -> Answer:
        try:
            request = parse(MachineRequest, effect.request, path="request")
        except Invalid as invalid:
            return _rejected("INVALID", str(invalid))
        if not request.region:
            where = f"neither tier {request.tier} nor [{self.provider}] in the settings of the server"
            return _rejected("INVALID", f"{where} names a region")
        if effect.attempts > 1 and self._expired(effect):
            return _rejected("EXPIRED", "the outcome of the launch is unknown, and it is too old to be sent again")
        rest = self._resting(request.region)
        if rest is not None:
            return rest
        join = self._join_token(effect.id)
        sent = request.model_copy(update={"user_data": request.user_data.replace(JOIN_TOKEN, join)})
        token = client_token(effect.id, effect.request)
        try:
            machine = self._cloud.launch(token, sent, tags_of(self.fleet, effect.id, request))
        except CallFailed as failed:
            message = _redacted(str(failed), join, sent.user_data)
            match failed.meaning:
                case "UNKNOWN":
                    return Unknown(message, failed.meaning)
                case "LATER" | "THROTTLED":
                    return self._defer(request.region, failed, message)
                case "NOT_FOUND":
                    return _rejected("INVALID", message)
                case "MISMATCH":  # an earlier call with this token may have launched a machine
                    calls.doubts[0] = self._settled_at()
                    return _rejected("EXPIRED", message)
                case "TERMINATED":  # its only machine has ended, whichever call launched it
                    calls.doubts = {}
                    return _rejected("TERMINATED", message)
                case code:
                    return _rejected(code, message)
        self._relieve(request.region)
        if machine.stands:
            return Applied(machine.provider_id)
        calls.doubts = {}
        return _ended(machine)

    def _terminate(self, effect: EffectRecord, calls: Calls) -> Answer:
        known = effect.request.get("providerId") or ""
        region, _ = self._split(known)
        rest = self._resting(region)
        if rest is not None:
            return rest
        try:
            launched = [known] if known else self._launched_by(effect, region)
            confirmed = [self._terminate_one(machine) for machine in launched]
        except StillRunning as running:
            return _retry_termination(effect, str(running), running.code)
        except CallFailed as failed:
            match failed.meaning:
                case "UNKNOWN":
                    return Unknown(str(failed), failed.meaning)
                case "THROTTLED":
                    return self._defer(region, failed, str(failed))
                case code:
                    return _retry_termination(effect, str(failed), code)
        self._relieve(region)
        left = calls.since + self.settle_seconds - self._environment.monotonic()
        if (launched and all(confirmed)) or left <= 0:
            return Applied(", ".join(launched))
        waiting = f"the instance is not listed; it counts as terminated in {format_duration(left)}"
        return Deferred(waiting, min(left, LATER_SECONDS))

    def _terminate_one(self, provider_id: str) -> bool:
        """False if the provider does not know the instance, which may only mean that it is too new.

        Raises StillRunning or CallFailed.
        """
        region, name = self._split(provider_id)
        try:
            self._cloud.terminate(region, name)
        except CallFailed as failed:
            if failed.meaning not in ("NOT_FOUND", "TERMINATED"):
                raise
            # OCI says "not found" for a missing permission too. Unlike a lookup, a list fails without one.
            machine = self._cloud.find(region, name) or next(
                (listed for listed in self.list_all(region) if listed.provider_id == f"{region}/{name}"), None
            )
            if machine is not None and machine.stands:
                raise StillRunning(str(failed), failed.meaning) from None
            return machine is not None
        machine = self._cloud.find(region, name)
        if machine is not None and machine.stands:
            raise StillRunning(f"the termination was accepted, but the instance is {machine.state}", STILL_RUNNING)
        return True

    def _find_launched(self, effect: EffectRecord, calls: Calls) -> str | None:
        """The id of the machine of this effect. One that has ended becomes the refusal that `apply` returns."""
        region = effect.request["region"]
        found = self._cloud.list_all(region, {FLEET_TAG: self.fleet, EFFECT_TAG: effect.id}) if region else ()
        standing = next((one for one in found if one.stands), None)
        if standing is None and found:
            calls.doubts = {}
            calls.refusal = _ended(found[0])
        return None if standing is None else standing.provider_id

    def _find_ended(self, effect: EffectRecord) -> str | None:
        """The id of the machine to end, if it has ended."""
        known = effect.request.get("providerId")
        found = self._cloud.find(*self._split(known)) if known else None
        return None if found is None or found.stands else found.provider_id

    def _launched_by(self, effect: EffectRecord, region: str) -> list[str]:
        """The standing machines that effects of the same node have launched."""
        own = f"{effect.uid}:"
        return [one.provider_id for one in self.list_all(region) if one.stands and one.effect.startswith(own)]

    def _split(self, provider_id: str) -> tuple[str, str]:
        """Region and id. An id without a region is one of the region in the settings."""
        region, _, machine = provider_id.rpartition("/")
        return region or self._cloud.region, machine

    def _see(self, effect: EffectRecord) -> Calls:
        """The calls of an effect. If others may have made calls, the last one counts as made now."""
        now = self._environment.monotonic()
        with self._lock:
            calls = self._calls.get(effect.id)
            if calls is None or effect.attempts <= 1:
                calls = self._calls[effect.id] = Calls(now)
            if calls.attempt < effect.attempts - 1:
                calls.doubts[0] = now + self.settle_seconds
            calls.attempt = effect.attempts
            return calls

    def _forget(self, effect: EffectRecord) -> None:
        with self._lock:
            self._calls.pop(effect.id, None)

    def _settled_at(self) -> float:
        """Until when a call that has ended now may have an effect."""
        return self._environment.monotonic() + self.settle_seconds

    def _doubtful_seconds(self, calls: Calls) -> float:
        """How long an earlier call may still succeed, if it has ended by now; 0 if none can."""
        left = max(calls.doubts.values(), default=0.0) - self._environment.monotonic()
        return min(max(left, 0.0), self.settle_seconds)

    def _expired(self, effect: EffectRecord) -> bool:
        """Whether the provider may have forgotten the token of a launch."""
        return effect.kind == RUN and self._environment.now() - effect.created_at > TOKEN_SECONDS

    def _resting(self, region: str) -> Deferred | None:
        with self._lock:
            left = self._rests.get(region, Rest()).until - self._environment.monotonic()
        words = f"{self.provider} limits the calls to {region}"
        return Deferred(words, left, "THROTTLED") if left > 0 else None

    def _defer(self, region: str, failed: CallFailed, message: str) -> Deferred:
        if failed.meaning != "THROTTLED":
            return Deferred(message, LATER_SECONDS, failed.meaning)
        with self._lock:
            rest = self._rests.setdefault(region, Rest())
            rest.seconds = min(max(2 * rest.seconds, LEAST_REST_SECONDS), MOST_REST_SECONDS)
            seconds = rest.seconds * (0.5 + self._environment.random().random())
            rest.until = self._environment.monotonic() + seconds
        return Deferred(message, seconds, failed.meaning)

    def _relieve(self, region: str) -> None:
        with self._lock:
            self._rests.pop(region, None)


def _stands(effect: EffectRecord, reader: FleetReader) -> bool:
    """Whether the owner exists and is not being deleted."""
    owner = reader.find(effect.owner)
    return owner is not None and owner.uid == effect.uid and not owner.deleting


def _rejected(code: Refusal, message: str) -> Rejected:
    return Rejected(message, code)


def _unsettled(refusal: Rejected) -> Unknown:
    """The effect stays open, but carries the refusal, so that the node's jobs need not wait for its end."""
    return Unknown(refusal.error, refusal.code)


def _retry_termination(effect: EffectRecord, message: str, code: str) -> Deferred:
    delay = exponential_delay(effect.attempts, MIN_TERMINATION_RETRY_SECONDS, MAX_TERMINATION_RETRY_SECONDS)
    return Deferred(message, delay, code)


def _ended(machine: Machine) -> Rejected:
    why = machine.message or machine.reason or "it was terminated"
    return _rejected(machine.reason or "TERMINATED", f"{machine.provider_id} was launched and has ended: {why}")


def _redacted(text: str, join: str, user_data: str) -> str:
    """The text without the join token, in case an error quotes the request."""
    for secret in (user_data, base64.b64encode(user_data.encode()).decode(), join):
        text = text.replace(secret, REDACTED) if secret else text
    return text
