"""`kvgateway --workers`: several gateway processes on one port, and the process that supervises them."""
