"""Feature flags and experiments, evaluated in the program from a copy of their documents."""
