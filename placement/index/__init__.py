"""An exact, incrementally maintained index of a pool's nodes."""
