"""Per-kind presenters, which produce everything that `get`, `describe`, `why` and the web pages show."""
