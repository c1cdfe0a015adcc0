"""The Kubernetes-style HTTP resource API."""
