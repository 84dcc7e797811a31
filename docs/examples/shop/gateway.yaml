listen: "127.0.0.1:8080"
admin: "127.0.0.1:8081"
backends:
  shop: {urls: ["http://127.0.0.1:8000"]}
routes:
  - {match: "/api/*", strip_prefix: /api, backend: shop, auth: token}
