"""What elastic tiers can launch: instance types, supply, launch limits, requests and boot scripts."""
