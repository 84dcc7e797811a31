"""The nodes' side of backups, restores, the change stream and standbys."""
