"""Translates a service's environment, command and health check, moving their passwords into the secret."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from rmctl.cli.compose.nodes import Scalar
from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.passwords import Span, find_passwords, is_password_name
from rmctl.cli.compose.translation.setting import Setting, SettingRejected
from rmctl.resources.kinds.job_entry import ENV_NAME
from rmctl.resources.substitution import ESCAPE

ADDED_VARIABLE_PREFIX = "COMPOSE_"
"""Keeps a variable that only a command needs from configuring the image by accident."""
DEFAULT_CHECK_SECONDS = 30
DEFAULT_RETRIES = 3
MIN_GRACE_SECONDS = 300
"""The least time that a rollout waits for a service to become healthy."""
MAX_GRACE_SECONDS = 86_400
MAX_CHECK_SECONDS = 3600
MAX_FAILURES = 1000


def passwords_in_environment(service: Setting) -> Iterator[str]:
    for variable in service["environment"].children:
        value = _string(variable)
        if is_password_name(variable.key):
            yield value
        yield from (value[span.start : span.end] for span in find_passwords(variable.scalar))


def translate_environment(bundle: BundleDraft, job: JobDraft) -> None:
    for variable in job.service["environment"].children:
        with bundle.reporting():
            name, value = variable.key, _string(variable)
            bundle.warn_of_changed_number(variable)
            is_password = is_password_name(name) or bool(find_passwords(variable.scalar, bundle.passwords))
            if not variable.is_set:
                bundle.warn(variable, "not set, because neither the shell nor an env file has a value for it")
            elif value and (is_password or variable.scalar.is_external):
                reference = bundle.store_secret(f"{job.name}.{name}", value, variable)
                job.put("secretEnv", name, reference if is_password else {**reference, "mask": False}, variable)
            else:
                job.put("env", name, _escape(value), variable)


def translate_command(bundle: BundleDraft, job: JobDraft) -> None:
    """An entry point replaces the image's command too, so words can move between the two without any effect."""
    entrypoint, command = job.service["entrypoint"], job.service["command"]
    program = [] if list(map(_string, entrypoint.children)) == [""] else entrypoint.children
    words = [*program, *command.children]
    spans = _find_in_words(bundle, words, has_program=entrypoint.is_set)
    split = len(program)
    if entrypoint.is_set and not program:
        if not words:
            raise SettingRejected(entrypoint, "an empty entry point requires a command")
        split = 1
    elif command.is_set and not words:
        bundle.warn(command, "ignored: the image's command runs instead of an empty one; set entrypoint to replace it")
    if split and spans[0]:
        raise SettingRejected(words[0], "the program's name contains a password; pass the password as an argument")
    split = next((index for index in range(split) if spans[index]), split)  # entry points cannot have references
    job.set("container.entrypoint", [_string(word) for word in words[:split]], entrypoint)
    arguments = [_with_references(bundle, job, *pair) for pair in zip(words[split:], spans[split:], strict=True)]
    job.set("command", arguments, command if command.is_set else entrypoint)


def has_healthcheck(service: Setting) -> bool:
    check = service["healthcheck"]
    return bool(check["test"].children) and not _is_disabled(check)


def translate_healthcheck(bundle: BundleDraft, job: JobDraft) -> None:
    check = job.service["healthcheck"]
    if not has_healthcheck(job.service):
        if check.children and not _is_disabled(check):
            bundle.warn(check, "ignored: rmctl does not run the image's own health check; add a test")
        return
    form, *words = check["test"].children
    if _string(form) not in ("CMD", "CMD-SHELL") or not words:
        raise SettingRejected(check["test"], "expected CMD or CMD-SHELL followed by a command, or NONE")
    shell = ["/bin/sh", "-c"] if _string(form) == "CMD-SHELL" else []
    pairs = zip(words, _find_in_words(bundle, words, has_program=not shell), strict=True)
    interval, timeout = (check[key].number or DEFAULT_CHECK_SECONDS for key in ("interval", "timeout"))
    retries = check["retries"].number or DEFAULT_RETRIES
    grace = max(check["start_period"].number + retries * (interval + timeout), MIN_GRACE_SECONDS)
    job.set("readiness.exec", [*shell, *(_with_references(bundle, job, *pair) for pair in pairs)], check["test"])
    job.set("readiness.periodSeconds", min(interval, MAX_CHECK_SECONDS), check["interval"])
    job.set("readiness.timeoutSeconds", min(timeout, MAX_CHECK_SECONDS), check["timeout"])
    job.set("readiness.failures", min(retries, MAX_FAILURES), check["retries"])
    job.set("readiness.graceSeconds", min(grace, MAX_GRACE_SECONDS), check["start_period"])
    unhealthy_after = check["start_period"].number + retries * interval
    job.set("unhealthyAfterSeconds", max(1, min(unhealthy_after, MAX_GRACE_SECONDS)), check["start_period"])


def _is_disabled(check: Setting) -> bool:
    return check["disable"].flag or [_string(word) for word in check["test"].children[:1]] == ["NONE"]


def _find_in_words(bundle: BundleDraft, words: Sequence[Setting], *, has_program: bool) -> list[list[Span]]:
    """Return each word's passwords. A program's name that happens to contain another password is left alone."""
    previous = ["", *map(_string, words)]
    return [
        find_passwords(word.scalar, () if has_program and index == 0 else bundle.passwords, previous[index])
        for index, word in enumerate(words)
    ]


def _with_references(bundle: BundleDraft, job: JobDraft, word: Setting, spans: Sequence[Span]) -> str:
    """Return a word with `${env.NAME}` in place of each password."""
    text, pieces, position = _string(word), [], 0
    for span in spans:
        literal = text[position : span.start].rstrip("$")  # a $ before the reference would escape it
        name = _variable_for(bundle, job, text[position + len(literal) : span.end], span.variable, word)
        pieces += [_escape(literal), f"${{env.{name}}}"]
        position = span.end
    return "".join([*pieces, _escape(text[position:])])


def _variable_for(bundle: BundleDraft, job: JobDraft, password: str, source: str, word: Setting) -> str:
    """Return the name of a secret variable that holds the password, adding one if the job has none."""
    variables = job.entry.get("secretEnv", {})
    for name, reference in variables.items():
        is_masked = reference.get("mask", True)
        if is_masked and ENV_NAME.fullmatch(name) and bundle.secret_values[reference["key"]] == password:
            return str(name)
    stem = ADDED_VARIABLE_PREFIX + (source if ENV_NAME.fullmatch(source) else "PASSWORD")
    candidates = (f"{stem}_{number}" if number > 1 else stem for number in itertools.count(1))
    added = next(name for name in candidates if name not in variables and name not in job.entry.get("env", {}))
    job.put("secretEnv", added, bundle.store_secret(f"{job.name}.{added}", password, word), word)
    return added


def _string(setting: Setting) -> str:
    """Return a value that may contain a password."""
    match setting.scalar:
        case Scalar(value=str(text)):
            return text
        case Scalar(value=None):
            return ""
    raise SettingRejected(setting, "expected a string; put the value in quotes")


def _escape(text: str) -> str:
    return text.replace("${", ESCAPE)
