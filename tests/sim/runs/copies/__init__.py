"""One oracle for all copies: backups, archives and standbys. Begin with `scenario.py`."""
