"""The layout of keys and records in a tablet, the database of one replica."""
