"""The node agent: runs and monitors jobs, and reports their state to the server."""
