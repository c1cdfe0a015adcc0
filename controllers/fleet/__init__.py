"""Fleet-specific extensions to the generic runtime: the fleet view, its reader and the change types."""
