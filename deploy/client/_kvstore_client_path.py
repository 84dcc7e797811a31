"""Puts the folder `kvstore_client` on the path ahead of `kvstore.py`, unless the server is installed.

PyInstaller and pylint search the path without running what they find, so they would take `kvstore.py` for the
whole package. `kvstore_client.pth` imports this module when Python starts.
"""

import os
import site
import sys

here = os.path.dirname(os.path.abspath(__file__))
own = os.path.join(here, "kvstore_client")
servers = (os.path.join(each, "kvstore", "node", "__init__.py") for each in sys.path + site.getsitepackages())
if here in sys.path and own in sys.path and not any(map(os.path.exists, servers)):
    sys.path.remove(own)
    sys.path.insert(sys.path.index(here), own)
