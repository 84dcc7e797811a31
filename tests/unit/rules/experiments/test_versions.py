from itertools import pairwise

import pytest

from kvstore.rules.experiments.versions import version_of


def test_versions_have_the_order_of_semantic_versioning():
    pre_releases = ["alpha", "alpha.1", "alpha.beta", "beta", "beta.2", "beta.11", "rc.1"]
    texts = ["0", "0.9", *(f"1.0.0-{each}" for each in pre_releases), "1", "1.0.0.1", "1.9", "1.10", "10"]
    assert all(older < newer for older, newer in pairwise(map(version_of, texts)))


@pytest.mark.parametrize("text", ["2.1", "v2.1.0", "2.01", "2.1.0.0", "2.1+build.7"])
def test_the_spelling_makes_no_difference(text):
    assert version_of(text) == version_of("2.1.0")


@pytest.mark.parametrize(
    "given", [2.1, 2, None, "", "latest", "2.11.0.dev1", "2..1", "2.1-", "2.1\n", "٢", "9" * 5000]
)
def test_what_is_no_version(given):
    assert version_of(given) is None
