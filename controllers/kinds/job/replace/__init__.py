"""The causes for which a job gives up or reloads its instance."""
