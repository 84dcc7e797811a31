"""The seam to clock, timers and threads."""
