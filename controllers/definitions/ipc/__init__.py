"""The protocol between the server and its runner processes."""
