"""The part of `rmctl setup` that runs as root on each host.

The client sends these modules' source, so they import only the standard library and the modules that precede them in
`connection.HOST_MODULES`, as `from MODULE import NAME`. A call runs to its end even if the client has gone.
"""
