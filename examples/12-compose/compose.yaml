# An ordinary compose project: a web server, and a counter that it reaches by name.
# It requires a node with Docker or Podman. Try:
#
#   rmctl apply -f compose.yaml --wait
#   rmctl exec visits/web -- wget -qO- counter/cgi-bin/count
#   rmctl convert compose.yaml
name: visits

services:
  web:
    image: busybox:1
    command: httpd -f -h /site
    init: true
    restart: unless-stopped
    ports: ["8180:80"]
    volumes: ["./site:/site:ro"]
    depends_on:
      counter: {condition: service_healthy}

  counter:
    image: busybox:1
    command: httpd -f -h /srv
    init: true
    restart: unless-stopped
    environment:
      RESET_TOKEN: ${RESET_TOKEN:-change-me}
    volumes: ["./count.sh:/srv/cgi-bin/count:ro", "data:/data"]
    healthcheck:
      test: netstat -ltn | grep -q :80
      interval: 2s

volumes:
  data:
