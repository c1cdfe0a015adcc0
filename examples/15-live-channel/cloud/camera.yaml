# A test pattern that stands in for the channel's source in the demo, whose nodes all share one machine.
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: camera
spec:
  pool: fallback
  jobs:
    - jobName: pattern
      command: [python3, relay.py, 127.0.0.1, "${param.port}", ffmpeg, -v, error, -re, -f, lavfi, -i, testsrc=s=160x90,
                -pix_fmt, yuv420p, -c:v, libx264, -preset, ultrafast, -tune, zerolatency, -g, "25", -f, mpegts, "-"]
      parameters: {port: 5000}
      files: {relay.py: {from: ../relay.py}}
      requirements: {requiredCapacity: 1}
