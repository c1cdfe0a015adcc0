"""The pure rules that bundles, node services and jobs share: expansion, rollouts, disruptions and dependencies."""
