"""An owner with one template, whose label it copies to its own status."""

from rmctl import Spec, Status, resource_manager


class MemoSpec(Spec):
    text: str


class MemoStatus(Status):
    note: str = ""


@resource_manager("memo", spec=MemoSpec, status=MemoStatus, derive_ready=True)
def reconcile(ctx, memo):
    child = ctx.own("template", memo.key, {"env": {"TEXT": memo.spec.text}})
    return ctx.settled(status=MemoStatus(note=child.labels.get("note", "none")))
