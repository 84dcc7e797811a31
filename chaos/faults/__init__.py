"""The faults that can be injected, each with evidence that it took effect."""
