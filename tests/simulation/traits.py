"""Decides which traits a run has. A fresh seed draws them, and a pinned seed lists them."""

from __future__ import annotations

from collections.abc import Collection
from random import Random

_BASE_NAMES = """
    acme address all_at_once any_zone array backfill backup backups broken_image bundle_volume busy_machines bystander
    canary capability cheaper_type cleanup co_located consumer count cron crowded_node directory discovered_types edge
    edge_address end_time engines failover final_drain final_failover follower gang gpu handover holes image
    interference job_address lab_queue labels late_extensions late_launch_failure launch_limit max_nodes min_ready
    movable_web neighbors node_service old_agent outage overlap permission persistent port_route preemptible_web
    prefer_spare priced_change private promise queue ready_list refused_terminations reload restart_on_demotion
    restore run_on_the_volume run_to_completion scattered_gpus scavengers schema_migration second_owner_node
    second_volume seeded_volume separate_zones several_types sold_out_type sold_out_zone spares spend_limit spot
    state_file stock_image subnets template third_tier time_limit two_spares undo_on_failure volume web_with_data
"""
BASE_TRAITS = frozenset(_BASE_NAMES.split())
"""These come from the run's main random stream, so the seed implies them. Adding one here would change every seed."""


class Traits:
    """The run's groups, and its traits other than the base traits."""

    def __init__(self, seed: int, pinned: Collection[str] | None) -> None:
        self._seed = seed
        self.pinned = pinned
        self.selected: list[str] = []
        """The list that pins this run."""

    def select(self, name: str, probability: float) -> bool:
        """Each name has its own random stream, so a new trait does not affect the runs that lack it."""
        if self.pinned is None:
            is_selected = Random(f"{name} {self._seed}").random() < probability
        else:
            is_selected = name in self.pinned
        if is_selected:
            self.selected.append(name)
        return is_selected
