"""Benchmarks with performance goals, run separately from the test suite."""
