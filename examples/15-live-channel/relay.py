"""Copies a command's MPEG-TS output to any number of TCP clients. Usage: relay.py ADDRESS PORT COMMAND..."""

import socket
import subprocess
import sys
from contextlib import suppress

CHUNK_BYTES = 7 * 188

address, port, *command = sys.argv[1:]
server = socket.create_server((address, int(port)))
server.setblocking(False)
clients: list[socket.socket] = []
with subprocess.Popen(command, stdout=subprocess.PIPE) as source:
    assert source.stdout is not None
    while packets := source.stdout.read(CHUNK_BYTES):
        with suppress(BlockingIOError, ConnectionError):
            clients.append(server.accept()[0])
            clients[-1].setblocking(False)
        for client in list(clients):
            try:
                client.sendall(packets)
            except OSError:  # it has left, or has stopped reading and must not hold up the others
                clients.remove(client)
                client.close()
sys.exit(source.returncode)
