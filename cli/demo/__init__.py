"""The local fleet behind `rmctl demo`."""
