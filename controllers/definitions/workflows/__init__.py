"""Schedules workflow runs and executes them on the store or DBOS engine."""
