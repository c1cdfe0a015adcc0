"""The nftables rules that connect spread networks, and keep private ports private."""
