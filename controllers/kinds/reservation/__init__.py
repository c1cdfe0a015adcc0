"""The reservation controller, which books devices and capacity for a period of time."""
