"""Compares the compose loader with `docker-compose config`."""
