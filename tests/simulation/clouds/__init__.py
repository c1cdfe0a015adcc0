"""Elastic tiers, spares and their instances."""
