"""`python -m kvstore.cli` runs kvctl without the installed script."""

from kvstore.cli.main import main

main()
