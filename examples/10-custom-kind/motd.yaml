# A resource of the kind that text-file.resource_manager.py defines. A server loads kinds from .rm/resource-managers/
# in its project directory; the demo copies the definition to .demo/.rm/resource-managers/. Delete the managed file,
# and it is back within seconds:
#
#     rm .demo/.rm/resource-managers/motd.txt
#     rmctl describe text-file/motd
apiVersion: rmctl/v1
kind: text-file
metadata:
  name: motd
  annotations:
    rmctl/expect: Ready=True/Written
spec:
  path: motd.txt                  # relative to the directory of the definition
  text: |
    Welcome to the fleet.
