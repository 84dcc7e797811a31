"""Random runs: what one seed does, for each kind of run."""
