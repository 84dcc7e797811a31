"""Commands on keys: reads and writes, transactions, watches, leases, locks, export and import."""
