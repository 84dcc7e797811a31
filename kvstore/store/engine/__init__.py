"""The ordered key-value engines that store a tablet, the database of one replica."""
