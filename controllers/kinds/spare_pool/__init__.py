"""The spare pool controller, which keeps idle instances ready and replaces each one that a job takes."""
