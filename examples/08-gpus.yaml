# A job on four NVLink-connected GPUs, and an overnight reservation of four GPUs, booked in advance. No hardware is
# needed: the demo's node-a reports eight simulated GPUs in two groups of four (`rmctl agent --devices FILE`).
#
#     rmctl logs gpu/train                # the GPUs allocated to the job
#     rmctl describe reservation/night
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: gpu
  annotations:
    rmctl/expect: Ready
spec:
  jobs:
    - jobName: train
      command: [sh, -c, 'echo "training on $RM_DEVICES"; exec tail -f /dev/null']
      requirements:
        devices:
          - {class: gpu, count: 4, selector: "gpuModel = H100, vramGiB >= 80", topology: nvlink-all}
---
# You can also make a reservation without a manifest:
#
#     rmctl reserve tomorrow --gpus 2 --start $(date -u -d tomorrow +%Y-%m-%dT22:00:00Z) --for 8h
apiVersion: rmctl/v1
kind: reservation
metadata:
  name: night
  annotations:
    rmctl/expect: Booked
spec:
  pool: default
  devices: [{class: gpu, count: 4, topology: nvlink-all}]
  start: "2035-01-10T22:00:00Z"
  durationSeconds: 28800
