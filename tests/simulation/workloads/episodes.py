"""The episodes of `everything`: traits that belong to no group, and usually script a short scenario."""

from __future__ import annotations

from tests.simulation.capacity import node_selectors
from tests.simulation.disruptions import disruption_episodes
from tests.simulation.health import server_features
from tests.simulation.jobs import job_episodes
from tests.simulation.lab import lab_episodes
from tests.simulation.rollouts import rollout_episodes
from tests.simulation.storage import storage_episodes
from tests.simulation.traffic import traffic_episodes
from tests.simulation.workloads.features import Feature

EPISODES = (
    Feature(server_features.full_disk, 0.12),
    Feature(server_features.wrong_clock, 0.08),
    Feature(node_selectors.node_selector, 0.2),
    Feature(lab_episodes.repeated_attempts, 0.7, requires=("lab_queue",)),
    Feature(job_episodes.lost_instance, 0.3, requires=("max_nodes",)),
    Feature(lab_episodes.stuck_start, 0.4, requires=("lab_queue",)),
    Feature(lab_episodes.cancelled_dependent, 0.4, requires=("lab_queue",)),
    Feature(lab_episodes.gpu_charges, 0.5, requires=("lab_queue",)),
    Feature(lab_episodes.missing_paths, 0.6, requires=("second_owner_node",)),
    Feature(job_episodes.whole_secret, 0.1),
    Feature(job_episodes.dependency_outage, 0.04),
    Feature(job_episodes.release_in_outage, 0.6, requires=("dependency_outage",)),
    Feature(rollout_episodes.late_crash, 0.1, excludes=("node_selector",)),
    Feature(job_episodes.unhealthy_dependency, 0.15, excludes=("node_selector",)),
    Feature(rollout_episodes.changed_probe, 0.2),
    Feature(traffic_episodes.open_requests, 0.7, requires=("edge",)),
    Feature(traffic_episodes.held_restart, 0.6, requires=("edge",)),
    Feature(storage_episodes.drills, 0.7, requires=("backups",)),
    Feature(storage_episodes.moved_repository, 0.5, requires=("backups",)),
    Feature(storage_episodes.empty_backup, 0.5, requires=("backups",)),
    Feature(storage_episodes.image_volumes, 0.5),
    Feature(traffic_episodes.shared_host, 0.3, requires=("edge",)),
    Feature(rollout_episodes.pulled_tag, 0.4, requires=("image",)),
    Feature(disruption_episodes.stop_chain, 0.15, excludes=("node_selector",)),
    Feature(rollout_episodes.failed_migration, 0.2, excludes=("node_selector",)),
    Feature(disruption_episodes.short_pause, 0.25),
    Feature(disruption_episodes.restart_after_stop, 0.2),
    Feature(rollout_episodes.superseded_update, 0.2),
    Feature(rollout_episodes.halted_update, 0.2),
    Feature(traffic_episodes.judged_release, 0.5, requires=("edge",)),
    Feature(traffic_episodes.stale_edge, 0.5, requires=("edge",)),
    Feature(rollout_episodes.crash_under_halt, 0.15),
    Feature(disruption_episodes.flap_under_protection, 0.1),
    Feature(disruption_episodes.protected_claim, 0.5, requires=("neighbors",)),
    Feature(disruption_episodes.moved_address, 0.1, excludes=("private",)),
    Feature(disruption_episodes.narrowed_protection, 0.15, requires=("count",)),
    Feature(rollout_episodes.restarted_halt, 0.15, requires=("count",)),
    Feature(rollout_episodes.undone_hold, 0.1),
    Feature(traffic_episodes.removed_active_backup, 0.2, requires=("backup",)),
    Feature(traffic_episodes.drained_edge, 0.8, requires=("edge_address",)),
    Feature(storage_episodes.shared_repository, 0.5, requires=("backups",)),
    Feature(storage_episodes.unmounted_backups, 0.5, requires=("backups",)),
    Feature(disruption_episodes.scale_to_zero, 0.2, excludes=("gang",)),
    Feature(rollout_episodes.fallback, 0.2, excludes=("node_selector",)),
)
"""A run applies its episodes in this order."""
