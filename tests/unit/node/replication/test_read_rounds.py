from kvstore.errors import ReadTimeout
from kvstore.node.replication.calls import Call, ReadCall
from kvstore.node.replication.read_rounds import ReadRounds
from kvstore.store.kv.queries import Get
from kvstore.types import LogIndex, ShardId

FIVE, SIX = LogIndex(5), LogIndex(6)


def _read(rounds: ReadRounds, deadline: float = 9.0) -> Call:
    call = ReadCall(ShardId(0), deadline, lambda answer, error: None, query=Get(b"k"), consistency="lease")
    rounds.new.append(call)
    return call


def test_one_round_is_out_at_a_time_and_takes_all_that_came_before_it() -> None:
    rounds = ReadRounds()
    assert not rounds.is_due
    first, second = _read(rounds), _read(rounds)
    context = rounds.begin()
    third = _read(rounds)
    assert not rounds.is_due
    rounds.confirmed([(context, FIVE)])
    assert rounds.is_due
    assert rounds.indexed == [(FIVE, [first, second])]
    assert list(rounds) == [third, first, second]


def test_reads_come_out_once_their_index_is_applied() -> None:
    rounds = ReadRounds()
    early = _read(rounds)
    rounds.confirmed([(rounds.begin(), FIVE)])
    late = _read(rounds)
    rounds.confirmed([(rounds.begin(), SIX)])
    assert rounds.take_applied(LogIndex(4)) == []
    assert rounds.take_applied(FIVE) == [early]
    assert rounds.take_applied(SIX) == [late]
    assert not list(rounds)


def test_refused_reads_are_the_first_of_the_next_round() -> None:
    rounds = ReadRounds()
    first = _read(rounds)
    context = rounds.begin()
    second = _read(rounds)
    rounds.refused(context)
    assert rounds.take_new() == [first, second]
    assert not rounds.is_due


def test_a_barrier_hears_its_index_or_that_it_is_lost_once() -> None:
    rounds = ReadRounds()
    heard: list[LogIndex | None] = []
    kept, lost = rounds.begin_barrier(heard.append), rounds.begin_barrier(heard.append)
    read = _read(rounds)
    context = rounds.begin()
    rounds.confirmed([(kept, FIVE), (kept, SIX)])
    assert rounds.lost([lost, context, lost, context]) == [read]
    assert heard == [FIVE, None]


def test_a_deadline_is_kept_wherever_the_read_is() -> None:
    rounds = ReadRounds()
    errors: list[BaseException | None] = []
    for confirmed in (True, False, None):
        for deadline in (1.0, 9.0):
            _read(rounds, deadline).done = lambda answer, error: errors.append(error)
        if confirmed is not None:
            context = rounds.begin()
            if confirmed:
                rounds.confirmed([(context, FIVE)])
    rounds.expire(2.0)
    assert [type(error) for error in errors] == [ReadTimeout] * 3
    assert [call.deadline for call in rounds] == [9.0] * 3
