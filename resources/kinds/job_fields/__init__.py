"""The types of a job's nested fields, one subject per module."""
