"""The console in Chromium, on real nodes."""
