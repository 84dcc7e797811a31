# The gateway of docker-compose.yml. For your own services, mount another file over this one (docs/gateway/reference.md).
store: ["n1:7401", "n2:7401", "n3:7401"]
backends:
  hello: {urls: ["http://hello:9000"]}
routes:
  - {match: "GET /*", backend: hello, auth: token}
