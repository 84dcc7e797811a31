"""Waits for the threads that write documents to files."""

import threading


def wait_for_files():
    for thread in threading.enumerate():
        if thread.name == "kvstore-file":
            thread.join()
