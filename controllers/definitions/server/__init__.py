"""Server-side support for custom kinds."""
