# A live channel with a backup: an encoder sends SRT to a floating address, and viewers fetch HLS from a host name.
# It requires an edge (see docs/traffic.md) and two nodes with ffmpeg. Replace the IP and the host name, and try:
#
#   sudo rmctl node address 192.0.2.10          # on each node
#   rmctl apply -f channel.yaml --wait
#   srt-live-transmit udp://:5000 srt://192.0.2.10:9000 &      # reconnects after a switch, as encoders do
#   ffmpeg -re -f lavfi -i testsrc -c:v libx264 -g 25 -f mpegts 'udp://127.0.0.1:5000?pkt_size=1316' &
#   ffplay https://tv.example.com/live.m3u8
#   rmctl switch news --to backup
#
# cloud/ shows the fleet for such a channel: tiers, hot spares and a backup in another cloud.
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
  name: news
  annotations: {rmctl/expect: Ready}
spec:
  resiliencePolicy: {sameNode: forbid}
  jobs:
    - jobName: live
      command: [sh, channel.sh, "${address}", "${node.address}", "${port}"]
      files: {channel.sh: {from: channel.sh}}
      readiness: {http: /, periodSeconds: 0.5}
      requirements: {requiredHostPorts: [8410/tcp, 9000/udp]}
      address: ingest
      onDemotion: restart
      routes: [{host: tv.example.com}]
