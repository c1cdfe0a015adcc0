"""Stands in for an encoder: prints numbered segments, and passes the next number to its replacement in a handover."""

import time

from rmctl.handover import Handover

handover = Handover()
segment = int(handover.start() or 1)
while True:
    print("segment", segment, flush=True)
    segment += 1
    time.sleep(0.5)
    handover.checkpoint(segment)
