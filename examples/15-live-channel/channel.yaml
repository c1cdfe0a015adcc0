# A live channel with a backup: both replicas encode the source, and viewers fetch HLS from the active one.
# It requires an edge (see docs/traffic.md) and three nodes with ffmpeg, so that a replica has somewhere to move.
# Replace the source and the host name, and try:
#
#   rmctl apply -f channel.yaml --wait
#   ffplay http://tv.example.com/live.m3u8
#   rmctl migrate news/encode
#
# feed.yaml provides the source from a pushed SRT feed. docs/live-channel.md is the guide.
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: news
  annotations: {rmctl/expect: Ready}
spec:
  resiliencePolicy: {sameNode: forbid}
  jobs:
    - jobName: encode
      command: [/opt/rmctl/bin/python, encoder.py, "${param.source}", "${param.channel}", "${node.address}", "${port}"]
      parameters: {source: "tcp://192.0.2.10:5000", channel: "http://tv.example.com"}
      files: {encoder.py: {from: encoder.py}}
      readiness: {http: /position, periodSeconds: 0.5, timeoutSeconds: 1}   # stale output causes a failover
      liveness: {http: /alive, periodSeconds: 2}                            # a hung encoder is restarted
      unhealthyAfterSeconds: 30                                             # a start without a source is no crash
      restartOn: always
      stopGraceSeconds: 2
      migrationStrategy: handover
      requirements: {requiredHostPorts: [8410/tcp], afterRestartLimit: retry}
      routes: [{host: tv.example.com, tls: false, holdSeconds: 0}]          # a paused encoder still serves viewers
