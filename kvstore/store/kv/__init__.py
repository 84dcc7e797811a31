"""Keys and their versions."""
