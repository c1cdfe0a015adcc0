"""The server side of `rmctl why`."""
