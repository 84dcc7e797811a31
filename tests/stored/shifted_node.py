"""`python -m tests.stored.shifted_node SECONDS ARGUMENTS...`: a node whose date is that much ahead."""

import sys
import time

from kvstore.server.main import main

if __name__ == "__main__":
    shift_s, true_time = float(sys.argv.pop(1)), time.time
    time.time = lambda: true_time() + shift_s
    main()
