import sys

from tests.sim.planted.replay import main

sys.exit(main())
