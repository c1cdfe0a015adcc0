"""The planner behind `disruption.improve`, which proposes and rehearses one action at a time."""
