"""What the gateway reports: the access log, metrics, and the pages of the admin port."""
