from kvstore.base.runtime.scatter import Scatter


def test_results_are_merged_in_the_order_of_the_request():
    merged, sent = [], []
    scatter = Scatter([7, 3, 7, 7], merged.append)
    scatter.start(lambda *part: sent.append(part))
    assert sent == [(7, [0, 2, 3]), (3, [1])]
    scatter.deliver([1], "b")
    scatter.deliver([0, 3], "ad")
    assert (merged, scatter.missing) == ([], 1)
    scatter.deliver([2], "c")
    scatter.deliver([], "")
    assert merged == [list("abcd")]


def test_a_shard_that_answers_at_once_does_not_end_the_request_early():
    merged = []
    scatter = Scatter([0, 1], merged.append)
    scatter.start(lambda shard, positions: scatter.deliver(positions, [shard]))
    assert merged == [[0, 1]]


def test_a_request_without_items_is_done_at_once():
    merged = []
    Scatter([], merged.append).start(print)
    assert merged == [[]]
