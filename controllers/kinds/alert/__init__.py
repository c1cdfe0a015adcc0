"""The alert controller, which sends notifications when problems persist and when they resolve."""
