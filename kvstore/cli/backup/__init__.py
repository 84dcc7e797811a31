"""The options, questions and output of `kvctl backup` and `kvctl mirror`. `kvstore.backup` does the work."""
