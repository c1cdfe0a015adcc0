"""Owns a password, and a bundle for each of its parts. Its status lists the templates with the label `theme`."""

from secrets import token_hex

from rmctl import Spec, Status, resource_manager


class SiteSpec(Spec):
    parts: list[str]


class SiteStatus(Status):
    themes: tuple[str, ...] = ()


@resource_manager("site", spec=SiteSpec, status=SiteStatus)
def reconcile(ctx, site):
    ctx.own("secret", site.key, {"admin": ctx.secret(site.key, "admin") or token_hex(16)})
    job = {
        "jobName": "main",
        "command": ["sleep", "9000"],
        "secretEnv": {"PASSWORD": {"secret": site.key, "key": "admin"}},
        "requirements": {"requiredCapacity": 0.1},
    }
    for part in site.spec.parts:
        ctx.own("bundle", f"{site.key}-{part}", {"jobs": [job]})
    ctx.prune("bundle")
    themes = ctx.list("template", labels={"theme": "yes"})
    return ctx.settled(SiteStatus(themes=tuple(theme.name for theme in themes)))
