"""The volume controller, which alone decides that data may be removed."""
