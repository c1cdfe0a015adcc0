# Receives a pushed SRT feed on a floating address, and offers it to every encoder of channel.yaml on TCP port 5000.
# It requires two nodes with keepalived and srt-tools. Replace the IP, and try:
#
#   sudo rmctl node address 192.0.2.10          # on each node
#   rmctl apply -f feed.yaml --wait
#   srt-live-transmit udp://:4000 srt://192.0.2.10:9000 &      # reconnects after a switch, as contribution encoders do
#   ffmpeg -re -f lavfi -i testsrc -c:v libx264 -g 25 -sc_threshold 0 -f mpegts 'udp://127.0.0.1:4000?pkt_size=1316'
apiVersion: rmctl/v1
kind: address
metadata:
  name: ingest
  annotations: {rmctl/expect: Ready}
spec: {ip: 192.0.2.10}
---
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: feed
  annotations: {rmctl/expect: Ready}
spec:
  resiliencePolicy: {sameNode: forbid}
  jobs:
    - jobName: relay
      command: [python3, relay.py, "${address}", "5000", srt-live-transmit, "srt://${address}:9000?mode=listener", "file://con"]
      files: {relay.py: {from: relay.py}}
      requirements: {requiredHostPorts: [5000/tcp, 9000/udp]}
      restartOn: always
      address: ingest
      onDemotion: restart
