"""Stops the instances that a job no longer desires, once their clients have left them."""
