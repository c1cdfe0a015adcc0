# The fleet for channel.yaml: three tiers on AWS with two hot spares, and a pool on OCI for the backup replica.
# `rmctl demo --channel` applies this directory against local emulators; docs/live-channel.md is the guide.
apiVersion: rmctl/v1
kind: pool
metadata:
  name: live
spec:
  tiers:                              # a job goes to the first tier that has capacity, or can launch an instance
    - name: reserved
      kind: aws
      scaleOut: elastic
      region: eu-central-1
      zones: [eu-central-1a]
      launchMode: reserved
      maxNodes: 3                     # paid for in advance: one encoder and two spares
      idleSeconds: 5                  # short for the demo; a real instance takes minutes to boot
      machine: {image: ami-12c6146b, capacityReservation: cr-0123456789abcdef0}
      candidateInstanceTypes:
        - {instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 8192}
    - name: spot
      kind: aws
      scaleOut: elastic
      region: eu-central-1
      zones: [eu-central-1a]
      launchMode: spot
      maxNodes: 1
      idleSeconds: 5
      machine: {image: ami-12c6146b}
      candidateInstanceTypes:
        - {instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 8192}
    - name: on-demand
      kind: aws
      scaleOut: elastic
      region: eu-central-1
      zones: [eu-central-1a]
      launchMode: on-demand
      maxNodes: 4
      idleSeconds: 5
      machine: {image: ami-12c6146b}
      candidateInstanceTypes:
        - {instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 8192}
---
apiVersion: rmctl/v1
kind: pool
metadata:
  name: fallback
spec:
  tiers:
    - name: oci
      kind: oci
      scaleOut: elastic
      region: eu-frankfurt-1
      zones: [AD-1]
      maxNodes: 2
      idleSeconds: 5
      machine: {image: ocid1.image.oc1..demo, subnets: [ocid1.subnet.oc1..demo]}
      candidateInstanceTypes:
        - {instanceType: VM.Standard2.2, totalCapacity: 4, totalCores: 2, memoryMiB: 28000}
---
apiVersion: rmctl/v1
kind: template
metadata:
  name: encoder
spec:                                 # as in ../channel.yaml, but with probes that tolerate a busy demo machine
  command: [/opt/rmctl/bin/python, encoder.py, "${param.source}", "${param.channel}", "${node.address}", "${port}"]
  parameters: {source: "tcp://192.0.2.10:5000", channel: "http://tv.example.com"}
  files: {encoder.py: {from: ../encoder.py}}
  readiness: {http: /position, periodSeconds: 1, timeoutSeconds: 2}
  liveness: {http: /alive, periodSeconds: 2}
  unhealthyAfterSeconds: 60
  restartOn: always
  stopGraceSeconds: 2
  migrationStrategy: handover
---
apiVersion: rmctl/v1
kind: spare-pool
metadata:
  name: live
spec:
  pool: live
  targetCount: 2
  shape: {instanceType: m5.large, region: eu-central-1}
  reservedFor: [encoder]
  exclusive: true                     # no other job may take a spare
