"""The steps of an ACME order with Certbot's library, each of which can be repeated after a crash."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from tempfile import NamedTemporaryFile
from typing import Any

import requests
from acme import challenges, client, crypto_util, errors, messages
from josepy import b64, jwa, jwk
from josepy.errors import Error as JoseError

from rmctl.controllers.providers.certificate_errors import AccountLost, TryLater, Unusable
from rmctl.controllers.providers.challenge_answer import VALIDATION_TIMEOUT_SECONDS, ChallengeAnswer
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.version import VERSION
from rmctl.store.environment import Environment

TIMEOUT_SECONDS = 15
POLLS, POLL_SECONDS = 20, 0.25
RATE_LIMIT_SECONDS = 3600
"""How long to wait after a rate limit that comes without `Retry-After`."""
ACCOUNT_LOST = "the certificate authority no longer knows the edge's account, so it is being registered again"


class Authority:
    """An ACME account. Every method raises TryLater or Unusable."""

    def __init__(self, account: Document, key: str, environment: Environment) -> None:
        self._environment = environment
        self._account, self._key = account, jwk.JWKEC.load(key.encode())
        self._last: requests.Response | None = None

    def register(self) -> tuple[str, str]:
        """Return the account's URL and its key's thumbprint."""
        thumbprint = b64.b64encode(self._key.thumbprint()).decode()
        new = messages.NewRegistration.from_data(email=self._account["request"]["email"], terms_of_service_agreed=True)
        with self._session() as acme:
            try:
                return acme.new_account(new).uri, thumbprint
            except errors.ConflictError as existing:
                registered = acme.query_registration(
                    messages.RegistrationResource(uri=existing.location, body=messages.Registration())
                )
                acme.update_registration(registered, registered.body.update(contact=new.contact))
                return existing.location, thumbprint

    def open_order(self, host: str, key: str) -> str:
        with self._session() as acme:
            try:
                return str(acme.new_order(crypto_util.make_csr(key.encode(), [host])).uri)
            except messages.Error as error:
                if error.code in ("malformed", "unauthorized") and self._has_lost_account(acme):
                    raise AccountLost(ACCOUNT_LOST) from None
                raise

    def _has_lost_account(self, acme: client.ClientV2) -> bool:
        """A rebuilt authority may have given the account's URL to someone else, and then only rejects the signature."""
        acme.net.account = None
        try:
            acme.new_account(messages.NewRegistration(only_return_existing=True))
        except errors.ConflictError as existing:
            return bool(existing.location != self._account["url"])
        except messages.Error as error:
            return error.code == "accountDoesNotExist"
        return False

    def finish_order(self, url: str, host: str, key: str, answer: ChallengeAnswer) -> str:
        """Take the order from whatever state it is in to a certificate, and return its chain."""
        with self._session() as acme:
            for _ in range(POLLS):
                order = messages.Order.from_json(_read(acme, url).json())
                if order.status == messages.STATUS_VALID:
                    return _read(acme, order.certificate).text
                if order.status == messages.STATUS_READY:
                    csr = crypto_util.make_csr(key.encode(), [host])
                    with suppress(errors.ConflictError):  # already in progress
                        acme.begin_finalization(messages.OrderResource(body=order, uri=url, csr_pem=csr))
                elif order.status != messages.STATUS_PROCESSING:
                    self._authorize(acme, order, host, answer)
                self._environment.signal().wait(POLL_SECONDS)
        raise TryLater(
            "the certificate authority is still processing the order", POLLS * POLL_SECONDS, is_failure=False
        )

    def _authorize(self, acme: client.ClientV2, order: messages.Order, host: str, answer: ChallengeAnswer) -> None:
        problem, unvalidated = order.error, []
        for url in order.authorizations:
            offers = messages.Authorization.from_json(_read(acme, url).json()).challenges
            offer = next((each for each in offers if isinstance(each.chall, challenges.HTTP01)), None)
            if offer is not None and offer.status == order.status == messages.STATUS_PENDING:
                unvalidated.append(offer)
            problem = (offer and offer.error) or problem
        detail, advice = _detail(problem), f"Check that {host} resolves to the edge, and that port 80 is open"
        if order.status == messages.STATUS_INVALID:
            raise Unusable(f"the certificate authority says: {detail or 'the order is no longer valid'}. {advice}")
        if not unvalidated:
            return
        if answer.claim():
            for offer in unvalidated:
                self._send_answer(acme, offer, answer)
        elif answer.is_overdue():
            quote = f"; the certificate authority says: {detail}" if detail else ""
            timeout = format_duration(VALIDATION_TIMEOUT_SECONDS)
            raise Unusable(f"the challenge is still pending {timeout} after it was answered{quote}. {advice}")

    def _send_answer(self, acme: client.ClientV2, offer: messages.ChallengeBody, answer: ChallengeAnswer) -> None:
        try:
            acme.answer_challenge(offer, offer.chall.response(self._key))
        except errors.ConflictError:
            return  # a validation is already in progress
        except errors.Error:
            # After any other failure, the authority may have started the validation.
            status = HTTPStatus.OK if self._last is None else self._last.status_code
            if status == HTTPStatus.SERVICE_UNAVAILABLE or 400 <= status < 500:
                answer.release()
            raise

    @contextmanager
    def _session(self) -> Iterator[client.ClientV2]:
        request, url = self._account["request"], self._account.get("url")
        account = url and messages.RegistrationResource(uri=url, body=messages.Registration())
        network = client.ClientNetwork(
            self._key, account, jwa.ES256, user_agent=f"rmctl/{VERSION}", timeout=TIMEOUT_SECONDS
        )
        network.session.hooks["response"].append(self._note)
        with network.session, NamedTemporaryFile("w", suffix=".pem") as trusted:
            if request["caCertificate"]:
                print(request["caCertificate"], file=trusted, flush=True)
                network.verify_ssl = trusted.name  # type: ignore[assignment]  # passed to requests, which takes a path
            try:
                yield client.ClientV2(client.ClientV2.get_directory(request["directory"], network), network)
            except messages.Error as error:
                raise self._translate(error) from None
            except (errors.Error, JoseError, OSError, ValueError) as error:
                raise TryLater(f"cannot use {request['directory']}: {self._describe(error)}") from None

    def _note(self, response: requests.Response, **_: Any) -> None:
        self._last = response

    def _describe(self, error: Exception) -> str:
        """Never return an empty string, although some of the library's errors have no text."""
        if isinstance(error, errors.Error) and self._last is not None and not self._last.ok:
            return f"HTTP {self._last.status_code} {self._last.reason}".strip()
        return str(error).strip() or type(error).__name__

    def _translate(self, error: messages.Error) -> Exception:
        message = f"the certificate authority says: {_detail(error) or self._describe(error)}"
        if error.code == "accountDoesNotExist" and "url" in self._account:
            return AccountLost(ACCOUNT_LOST)
        if error.code == "badNonce":
            return TryLater(message, 1.0, is_failure=False)
        if self._last is not None and (error.code == "rateLimited" or "Retry-After" in self._last.headers):
            return TryLater(message, max(self._parse_delay(self._last.headers.get("Retry-After", "")), 1.0))
        return TryLater(message) if error.code == "serverInternal" else Unusable(message)

    def _parse_delay(self, text: str) -> float:
        try:
            return int(text) if text.isdecimal() else parsedate_to_datetime(text).timestamp() - self._environment.now()
        except ValueError:
            return RATE_LIMIT_SECONDS


def _detail(problem: messages.Error | None) -> str:
    """Return the problem's most specific text, all of which is optional."""
    texts = () if problem is None else (problem.detail, problem.description, problem.title)
    return next((text for text in texts if text and text.strip()), "")


def _read(acme: client.ClientV2, url: str) -> requests.Response:
    response: requests.Response = acme.net.post(url, None, new_nonce_url=acme.directory["newNonce"])
    return response
