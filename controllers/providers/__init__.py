"""The providers that observe and apply effects."""
