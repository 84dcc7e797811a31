from pathlib import Path

from tests.compat.surface import surface

RELEASED = Path(__file__).with_name("surface.txt")


def test_every_released_name_is_there_with_all_its_parts() -> None:
    present, gone = surface(), []
    for line in RELEASED.read_text().splitlines():
        name, _, parts = line.partition(":")
        if name in present:
            gone += [f"{name}: {part}" for part in parts.split() if part not in present[name]]
        else:
            gone.append(name)
    assert gone == []
