"""Container support, using the node's Docker or Podman engine."""
