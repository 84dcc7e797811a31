"""An archive holds full backups and the changes between them, so that any moment can be restored."""
