"""Plans the replacement of an outdated spare, which stays available until its successor has joined."""

from __future__ import annotations

from rmctl.controllers.fleet.improvement import plan_launch
from rmctl.controllers.kinds.spare_pool.refill import LaunchObstacle, next_spare
from rmctl.controllers.planning.improvement.survey import NoAction, Survey, price_of
from rmctl.controllers.scheduling.provisioner import node_name
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool_improvement import Action, PlannedLaunch
from rmctl.resources.kinds.spare_pool import SparePool, SparePoolSpec, SpareShape
from rmctl.resources.quantities import format_price


def replace_spare(survey: Survey, node: Node) -> Action | NoAction:
    """Return the action, or why there is none. The successor has the spare pool's current type."""
    pool, why = survey.pool, survey.outdated[node.name]
    if problem := survey.check_source(node.name) or survey.check_edge(node.name, terminates=True):
        return NoAction(f"{why}, but {problem}")
    spares = survey.reader.by_name(SparePool, pool.name)
    if pool.spec.elastic_tier is None:
        return NoAction(f"{why}, but the pool has no elastic tier for its spares")
    if spares is not None:
        spec = spares.spec
    else:  # an operator has made it a spare
        shape = SpareShape.model_construct(instance_type=node.spec.instance_type or "", region="")
        spec = SparePoolSpec(pool=pool.name, target_count=1, shape=shape)
    instance_type = spec.shape.instance_type
    node_tiers = [each.tier for each in survey.view.pool(pool.name)]
    others = [each for each in survey.view.pool(pool.name) if each.name != node.name]
    if isinstance(spare := next_spare(survey.provisioner, spec, node_tiers, others, survey.now), LaunchObstacle):
        return NoAction(f"the spare's replacement cannot be launched: {spare.message}")
    name = node_name(spare.tier, f"{pool.uid} {survey.state.started}")
    zone = next(iter(spare.zones), "")
    launch = PlannedLaunch(node=name, tier=spare.tier, instance_type=instance_type, zone=zone, is_spare=True)
    machine = plan_launch(launch, survey.provisioner)
    assert machine is not None
    saving = round(price_of(node) - (machine.price or 0.0), 6)
    gain = f", {'saves' if saving > 0 else 'adds'} {format_price(abs(saving))}" if saving else ""
    summary = f"replace the spare {node.name} with {machine.describe()}{gain} ({why})"
    return Action(reason="outdated", node=node.name, summary=summary, launch=launch, saving_per_hour=saving)
