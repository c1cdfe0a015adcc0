"""A review that waits for a person's verdict."""

from rmctl import workflow


@workflow("ask")
def ask(ctx, _pull):
    return {"approved": ctx.checkpoint("verdict")}
