"""An owner with 20 templates."""

from rmctl import Spec, Status, resource_manager

CHILDREN = 20


class MemoSpec(Spec):
    text: str


class MemoStatus(Status):
    note: str = ""


@resource_manager("memo", spec=MemoSpec, status=MemoStatus, derive_ready=True)
def reconcile(ctx, memo):
    for number in range(CHILDREN):
        ctx.own("template", f"{memo.key}-{number}", {"env": {"TEXT": memo.spec.text}})
    return ctx.settled(status=MemoStatus(note=memo.spec.text))
