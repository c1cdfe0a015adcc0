"""The simulated parts: the clock, the server process, the network, agents, machines and the cloud."""
