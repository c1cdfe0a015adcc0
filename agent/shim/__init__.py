"""The shim: the parent process of one job.

It imports only the standard library.
"""
