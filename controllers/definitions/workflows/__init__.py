"""Schedules workflow runs and executes them."""
