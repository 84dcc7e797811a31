"""kvctl, the command-line tool.

This folder has the entry point and what all commands share; each subfolder has the commands of one subject.
`main` imports a command's module only when the command is called, and no `__init__.py` imports anything, so a
short command starts in well under 150 ms. stdout carries only data; hints and errors go to stderr.
"""
