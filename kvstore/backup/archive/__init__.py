"""An archive: full backups with the changes between them, which restore any moment."""
