"""A systematic search: every order of a few events on tiny fleets, judged by promises to the user."""
