"""The records and ops of a planned switch of sites. `docs/internals/standby.md` explains the protocol."""
