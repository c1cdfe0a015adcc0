"""The network APIs: HTTP for users and tools, and gRPC for agents."""
