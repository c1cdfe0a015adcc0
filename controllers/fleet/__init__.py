"""What the fleet's kinds share on top of the generic runtime: the fleet view, its reader and its changes."""
