"""What the kinds other than the volume know about volumes, and ask of them."""
