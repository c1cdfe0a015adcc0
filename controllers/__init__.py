"""The controllers, each of which implements `observe` and a pure `decide` for one kind."""
