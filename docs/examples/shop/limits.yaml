# The gateway sees /api/orders/…, so only the shop, which knows the tiers, counts these requests.
orders: {by: user, endpoints: ["POST /orders/*"], rate: 2/minute, rates: {"tier:premium": 100}}
