"""The parts of resources that callers write: labels, the owners of fields, and earlier specs."""
