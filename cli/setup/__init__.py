"""`rmctl setup`: installs and upgrades a fleet over SSH."""
