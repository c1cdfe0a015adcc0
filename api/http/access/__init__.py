"""Decides who may send a request, and records who did."""
