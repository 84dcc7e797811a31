"""kvctl, the command-line tool.

This folder has the entry point and what all commands share; each subfolder has the commands of one subject.
`main` imports a command's module only when the command is called, and the `__init__.py` files under `cli/`
import nothing. So a short command starts in well under 150 ms. stdout carries only data; hints and errors go
to stderr.
"""
