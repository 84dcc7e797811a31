import shlex
from random import Random

import pytest

from kvstore.cli.shell.words import split


def test_lines_are_split_as_shlex_splits_them() -> None:
    rng = Random(1)
    for _ in range(3_000):
        line = "".join(rng.choices("ab \t'\"\\\\#", k=rng.randrange(10)))
        words = list(split(line))
        if words and words[-1].lacks:
            with pytest.raises(ValueError, match="No "):
                shlex.split(line)
        else:
            assert [word.text for word in words] == shlex.split(line), line


@pytest.mark.slow
@pytest.mark.parametrize("quote", ["", "'", '"'])
def test_a_word_may_be_as_long_as_the_largest_value(quote: str) -> None:
    value = "x" * (15 << 20)
    assert [word.text for word in split(f"put k {quote}{value}{quote}")] == ["put", "k", value]
