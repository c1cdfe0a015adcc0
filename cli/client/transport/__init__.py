"""How the client reaches a server: addresses, contexts, HTTP and streams."""
