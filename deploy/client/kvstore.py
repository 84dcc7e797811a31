"""Replaces itself with the package `kvstore` in the folder `kvstore_client`.

If the server is installed too, its package is used, which contains the clients. Python prefers a package
beside this file by itself; one elsewhere on the path, like an editable install, is found here.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

here = os.path.dirname(os.path.abspath(__file__))
own = os.path.join(here, "kvstore_client")
others = [each for each in sys.path if os.path.abspath(each) not in (here, own)]
spec = PathFinder.find_spec(__name__, [*others, own])
sys.modules[__name__] = package = module_from_spec(spec)
spec.loader.exec_module(package)
