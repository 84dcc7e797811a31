"""TLS: certificates that are reloaded from files, and a server port that accepts both TLS and plaintext."""
