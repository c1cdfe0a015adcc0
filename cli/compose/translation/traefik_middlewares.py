"""Translates Traefik's middlewares to a route's `stripPrefix`, `allowFrom` and `responseHeaders`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_network

from rmctl.cli.compose.translation.setting import Setting, SettingRejected
from rmctl.resources.canonical_json import Document

Middleware = dict[str, Setting]
"""A middleware's labels by lower-case option, such as `stripprefix.prefixes`."""

LABEL = re.compile(r"traefik\.http\.middlewares\.([^.]+)\.(.+)")
TRUE = ("true", "t", "1")
SCHEME = "redirectscheme.scheme"
WITHOUT_EFFECT = {
    SCHEME: ("https",),
    "redirectscheme.port": ("443",),
    "redirectscheme.permanent": ("true", "false"),
    "stripprefix.forceslash": ("true", "false"),
    "headers.forcestsheader": ("true", "false"),
    "headers.sslredirect": ("true", "false"),
}
"""The values with which an option does what the edge does by itself."""
PREFIXES = ("stripprefix.prefixes",)
NETWORKS = ("ipallowlist.sourcerange", "ipwhitelist.sourcerange")
CUSTOM_HEADER = "headers.customresponseheaders."
HEADER_FLAGS = {
    "headers.framedeny": ("X-Frame-Options", "DENY"),
    "headers.contenttypenosniff": ("X-Content-Type-Options", "nosniff"),
    "headers.browserxssfilter": ("X-Xss-Protection", "1; mode=block"),
}
HEADER_VALUES = {
    "headers.customframeoptionsvalue": "X-Frame-Options",
    "headers.custombrowserxssvalue": "X-Xss-Protection",
    "headers.contentsecuritypolicy": "Content-Security-Policy",
    "headers.contentsecuritypolicyreportonly": "Content-Security-Policy-Report-Only",
    "headers.referrerpolicy": "Referrer-Policy",
    "headers.permissionspolicy": "Permissions-Policy",
}
STS_SECONDS = "headers.stsseconds"
STS_FLAGS = {"headers.stsincludesubdomains": "includeSubDomains", "headers.stspreload": "preload"}
TRANSLATED = frozenset({*PREFIXES, *NETWORKS, *HEADER_FLAGS, *HEADER_VALUES, STS_SECONDS, *STS_FLAGS})
REMEDY = (
    "the edge can only redirect to HTTPS, strip a prefix, allow networks and set response headers; "
    "move any other behavior, such as authentication, into the service, and remove it from the label"
)


def read_definitions(services: Iterable[Mapping[str, Setting]]) -> dict[str, Middleware]:
    """Return the middlewares by name, given each service's labels. A router may use those of any service."""
    definitions: dict[str, Middleware] = {}
    for labels in services:
        for match in filter(None, map(LABEL.fullmatch, labels)):
            definitions.setdefault(match[1], {})[match[2]] = labels[match[0]]
    return definitions


def get(definitions: Mapping[str, Middleware], name: str, user: Setting) -> Middleware:
    """Return the middleware that a router's label names. Raises SettingRejected unless the edge can do all of it."""
    if name not in definitions:
        raise SettingRejected(user, f'middleware "{name}" is not defined in this file; {REMEDY}')
    for option, label in definitions[name].items():
        if not is_supported(option) or (option in WITHOUT_EFFECT and label.text.lower() not in WITHOUT_EFFECT[option]):
            raise SettingRejected(user, f'middleware "{name}" sets {option}, but {REMEDY}')
    return definitions[name]


def is_supported(option: str) -> bool:
    return option in WITHOUT_EFFECT or option.partition("[")[0] in TRANSLATED or option.startswith(CUSTOM_HEADER)


def route_settings(middlewares: Sequence[Middleware], path: str) -> Document:
    """Return the fields for a router's route with this path. Raises SettingRejected."""
    headers: dict[str, str] = {}
    for middleware in reversed(middlewares):  # the order in which a response passes through them
        headers |= _headers(middleware)
    settings = {
        "stripPrefix": _strips(_items(middlewares, PREFIXES), path),
        "allowFrom": sorted({_network(*item) for item in _items(middlewares, NETWORKS)}),
        "responseHeaders": headers,
    }
    return {name: value for name, value in settings.items() if value}


def _items(middlewares: Sequence[Middleware], options: Sequence[str]) -> list[tuple[str, Setting]]:
    """Return the items of a list option, each with its label. Only one of the middlewares may have the option."""
    labels: list[Setting] = []
    for middleware in middlewares:
        own = [label for option, label in middleware.items() if option.partition("[")[0] in options]
        if own and labels:
            raise SettingRejected(own[0], "a router has two middlewares of this type; merge them")
        labels += own
    return [(item.strip(), label) for label in labels for item in label.text.strip(", ").split(",")]


def _strips(prefixes: Sequence[tuple[str, Setting]], path: str) -> bool:
    """Traefik strips the first prefix that matches a request."""
    for prefix, label in prefixes:
        if prefix.rstrip("/") == path:
            return bool(path)
        if path.startswith(prefix) or prefix.startswith(f"{path}/"):
            problem = f'the edge can strip only a route\'s whole path, which is "{path or "/"}", not "{prefix}"'
            raise SettingRejected(label, f"{problem}; give the prefix its own router with PathPrefix(`{prefix}`)")
    return False


def _network(text: str, label: Setting) -> str:
    try:
        return str(ip_network(text, strict=False))
    except ValueError:
        raise SettingRejected(label, f"expected IP addresses or networks, got {label.quoted}") from None


def _headers(middleware: Middleware) -> dict[str, str]:
    texts = {option: label.text.strip() for option, label in middleware.items()}
    enabled = {option for option, text in texts.items() if text.lower() in TRUE}
    custom = (option for option in texts if option.startswith(CUSTOM_HEADER))
    headers = {option.removeprefix(CUSTOM_HEADER).title(): texts[option] for option in custom}
    headers.update(header for option, header in HEADER_FLAGS.items() if option in enabled)
    headers.update((name, texts[option]) for option, name in HEADER_VALUES.items() if texts.get(option))
    if STS_SECONDS in middleware and (seconds := int(middleware[STS_SECONDS].number)):
        flags = (flag for option, flag in STS_FLAGS.items() if option in enabled)
        headers["Strict-Transport-Security"] = "; ".join((f"max-age={seconds}", *flags))
    return headers
