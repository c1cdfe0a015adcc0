"""The generic controller runtime, which runs reconciles and effects for all kinds."""
