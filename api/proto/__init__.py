"""The wire protocol between the server and its agents: agent.proto and its checked-in stubs."""
