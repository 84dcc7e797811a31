"""Flow control of writes: what waits, what passes, and what is refused (docs/internals/flow_control.md)."""
