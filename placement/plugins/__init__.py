"""Operator-supplied placement rules."""
