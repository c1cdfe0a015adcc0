"""The child kind of the `nested` scenario."""

from rmctl import Spec, Status, condition_true, resource_manager


class PageSpec(Spec):
    text: str


class PageStatus(Status):
    note: str = ""


@resource_manager("page", spec=PageSpec, status=PageStatus)
def reconcile(ctx, page):
    ready = condition_true("Ready", "Written", "is written")
    return ctx.settled(status=PageStatus(note=page.spec.text), conditions=[ready])
