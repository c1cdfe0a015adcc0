"""The SDK for authors of custom kinds."""
