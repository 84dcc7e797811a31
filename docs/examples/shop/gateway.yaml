listen: "127.0.0.1:8080"
admin: "127.0.0.1:8081"
backends:
  # The shop may wait for the store, and still shows prices while its orders fail.
  shop: {urls: ["http://127.0.0.1:8000"], timeout: 30s, breaker: {statuses: []}}
routes:
  - {match: "/api/*", strip_prefix: /api, backend: shop, auth: token}
