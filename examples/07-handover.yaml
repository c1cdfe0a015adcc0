# A job that counts 1, 2, 3, ... with no gap or duplicate, even across a migration: the new instance resumes from the
# position at which the old one paused. docs/plugins.md describes the messages that it exchanges with its agent.
#
#     rmctl migrate counter/count
#     rmctl logs counter/count --previous --tail 1
#     rmctl logs counter/count | head -n 1
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: counter
  annotations:
    rmctl/expect: Ready
spec:
  jobs:
    - jobName: count
      migrationStrategy: handover
      command:
        - python3
        - -u
        - -c
        - |
          import json, os, select, socket, time

          ANSWERS = {"start": "started", "takeOver": "ready", "pause": "paused", "apply": "applied"}
          number, running, lines = 1, False, None
          while True:
              try:
                  if lines is None:                       # connect at startup and after an agent restart
                      agent = socket.socket(socket.AF_UNIX)
                      agent.connect(os.environ["RM_JOB_SOCKET"])
                      lines = agent.makefile("rw")
                  if select.select([agent], [], [], 0 if running else None)[0]:
                      order = json.loads(lines.readline() or "null")
                      if order is None:
                          raise ConnectionError
                      running = order["type"] == "start"
                      number = int(order.get("position", number))
                      answer = {"type": ANSWERS[order["type"]], "position": str(number)}
                      print(json.dumps(answer), file=lines, flush=True)
              except OSError:
                  lines = None
              if running:
                  print(number)
                  number += 1
              time.sleep(0.5)
