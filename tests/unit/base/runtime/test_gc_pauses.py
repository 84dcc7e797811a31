import gc
from itertools import count

from kvstore.base.runtime.gc_pauses import GcPauses


def test_every_collection_is_added_while_it_watches() -> None:
    ticks = count()
    pauses = GcPauses(lambda: float(next(ticks)))
    gc.disable()
    pauses.start()
    try:
        gc.collect()
        gc.collect()
        assert pauses.seconds == 2.0
    finally:
        pauses.stop()
        gc.enable()
    gc.collect()
    assert pauses.seconds == 2.0
