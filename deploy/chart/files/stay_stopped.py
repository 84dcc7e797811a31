"""Keeps a pod alive and unready, without its node, while store.stopped lists it. Then runs `start` again.

stay_stopped.py POD NODES_SERVICE CLIENT_SERVICE IP
"""

import os
import signal
import sys
import time

from find_cluster import AGAIN_S, FILES, answer

if __name__ == "__main__":
    pod, _, _, ip = sys.argv[1:]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    # Other requests get no answer, as from any node that is down.
    answer(ip, lambda path: 200 if path == "/livez" else None, {})
    sys.stderr.write(f"{pod} runs no node, because store.stopped lists it\n")
    while pod.rpartition("-")[2] in (FILES / "stopped").read_text().split():
        time.sleep(AGAIN_S)
    os.execvp("sh", ["sh", str(FILES / "start"), *sys.argv[1:]])
