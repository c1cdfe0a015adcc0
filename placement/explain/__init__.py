"""Human-readable explanations of placement decisions."""
