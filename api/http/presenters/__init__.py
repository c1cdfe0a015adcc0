"""One presenter per kind: the source of everything that `get`, `describe`, `why` and the web pages show."""
