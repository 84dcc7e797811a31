"""The slots of schedules, and which of them become jobs."""

from datetime import datetime
from random import Random

import pytest

from kvstore.errors import InvalidArgument
from kvstore.service.coordination.slots import Record, Slots, Timing, plain_cron, record_in, time_text

DAY = 86_400


def at(text):
    return int(datetime.fromisoformat(text + "Z").timestamp())


def jobs(timings, first_s, last_s, step_s, record=None):
    """The slots of the jobs that are put if each timing is declared at each step."""
    record, found = record or Record(timings[0], first_s), []
    for now_s in range(first_s, last_s + 1, step_s):
        for timing in timings:
            record, due = record.declared(timing, now_s)
            found += [due] if due else []
    return found


@pytest.mark.parametrize(
    ("cron", "day", "times"),
    [
        ("30 2 * * *", "2027-03-28", ["01:00"]),  # 02:30 does not exist, so it runs at 03:00
        ("0,30 2,3 * * *", "2027-03-28", ["01:00", "01:30"]),
        ("30 2 * * *", "2027-10-31", ["00:30"]),  # 02:30 comes twice
        ("30 * * * *", "2027-03-28", ["00:30", "01:30", "02:30"]),
        ("30 * * * *", "2027-10-31", ["00:30", "01:30", "02:30"]),
    ],
)
def test_daylight_saving_neither_drops_nor_repeats_a_time_of_the_day(cron, day, times):
    timing, first_s = Timing(cron=cron, timezone="Europe/Berlin"), at(f"{day}T00:00")
    slots = [at(f"{day}T{each}") for each in times]
    assert jobs([timing], first_s, first_s + 10_500, 300) == [Slots(each, each) for each in slots]
    for now_s in range(first_s, first_s + 10_500, 900):
        missed = [each for each in slots if each <= now_s]
        assert timing.ends(first_s, now_s) == missed[:1] + missed[-1:]
        assert timing.after(now_s) > now_s


@pytest.mark.slow
@pytest.mark.parametrize("zone", ["America/Santiago", "America/Havana", "Europe/Berlin", "Asia/Kolkata"])
@pytest.mark.parametrize("cron", ["0 0 * * *", "15 2 * * *", "0 */6 * * SUN", "45 1 L * *"])
def test_the_ends_of_any_outage_are_those_of_its_slots(zone, cron):
    rng, timing, slots = Random(1), Timing(cron=cron, timezone=zone), [at("2027-01-01T00:00")]
    while slots[-1] < at("2028-01-01T00:00"):
        slots.append(timing.after(slots[-1]))
    for slot_s in slots[1:-1]:
        until_s = slot_s + rng.randrange(-3600, 3600)
        missed = [each for each in slots[1:] if each <= until_s]
        assert timing.ends(slots[0], until_s) == missed[:1] + missed[-1:]


def test_the_slots_of_an_outage_become_one_job_however_many_they_are():
    for timing, step_s in ((Timing(every_s=1), 1), (Timing(cron="* * * * *", timezone="UTC"), 60)):
        record, due = Record(timing, 0).declared(timing, 9000 * DAY)
        assert (due, record.next_slot_s) == (Slots(step_s, 9000 * DAY), 9000 * DAY + step_s)
        assert record.declared(timing, 9000 * DAY) == record.declared(timing, 5) == (record, None)


@pytest.mark.parametrize("order", [1, -1])
def test_two_timings_under_one_name_each_get_their_slots_and_share_common_ones(order):
    found = jobs([Timing(every_s=120), Timing(every_s=300)][::order], 0, 600, 10)
    assert found == [Slots(each, each) for each in (120, 240, 300, 360, 480, 600)]


def test_a_new_timing_catches_up_with_the_old_ones_slots_and_not_with_its_own():
    old, new = (Timing(cron=f"0 {hour} * * *", timezone="UTC") for hour in (3, 5))
    noon_s, slot_s = DAY // 2, 3 * 3600
    assert jobs([new], noon_s, DAY, 3600, Record(old, slot_s)) == []
    assert jobs([new], noon_s, DAY, 3600, Record(old, 0)) == [Slots(slot_s, slot_s)]


def test_a_value_names_its_slots():
    filled = Slots(0, 61).filled(b'{"from": "{first_slot}", "to": "{slot}"}\xff')
    assert filled == b'{"from": "1970-01-01T00:00:00Z", "to": "1970-01-01T00:01:01Z"}\xff'


def test_a_cron_expression_has_a_next_slot_or_is_refused():
    rng, parts, refused_count = Random(1), ["*", "1", "30", "L", "LW", "5L", "1#5", "MON", "FEB", "²", ""], 0
    for _ in range(300):
        fields = [*"*****"]
        fields[rng.randrange(5)] = rng.choice(",-/#").join(rng.choices(parts, k=rng.randint(1, 3)))
        try:
            assert time_text(Timing(cron=" ".join(fields), timezone="UTC").after(0)) > time_text(0)
        except InvalidArgument:
            refused_count += 1
    assert 0 < refused_count < 300


def test_a_record_keeps_its_bytes_and_other_values_are_no_record():
    stored = b'{"timing":{"cron":"0 3 * * *","timezone":"UTC"},"settled_s":7,"last_slot_s":5}'
    assert record_in(stored) == Record(Timing(cron="0 3 * * *", timezone="UTC"), 7, 5)
    assert record_in(b'{"timing":{"every_s":2},"settled_s":7}') == Record(Timing(every_s=2), 7)
    for value in (b"\xff", b"[]", stored.replace(b"UTC", b"Mars"), stored.replace(b"3", b"33")):
        assert record_in(value) is None


@pytest.mark.parametrize("zone", ["Pacific/Chatham", "NZ-CHAT", "Australia/Lord_Howe", "Australia/LHI"])
@pytest.mark.parametrize("cron", ["*/15 3 * * *", "50 */3 * * *"])
def test_an_expression_that_the_library_cannot_follow_through_a_change_of_the_clocks_is_refused(zone, cron):
    with pytest.raises(InvalidArgument, match="must not begin with"):
        Timing(cron=cron, timezone=zone)
    assert Timing(cron="15 3 * * *", timezone=zone).after(at("2027-04-03T12:00:00")) < at(
        "2027-04-04T00:00:00"
    )


@pytest.mark.parametrize(
    ("cron", "days"),
    [
        ("@weekly", [3, 10]),
        ("0 8 * * SAT-SUN", [2, 3, 9]),
        ("0 8 * * 3,6-0", [2, 3, 6, 9]),
        ("0 8 * * SUN-SUN", [3, 10]),
        ("0 9 * * TUE#1", [5, 2]),
    ],
)
def test_the_spellings_of_other_crons(cron, days):
    timing, slot_s = Timing(cron=plain_cron(cron), timezone="UTC"), at("2027-01-01T00:00")
    assert [int(time_text(slot_s := timing.after(slot_s))[8:10]) for _ in days] == days


def test_a_step_must_not_exceed_its_field():
    Timing(cron="*/60 */24 */31 */12 */7", timezone="UTC").check_steps()
    for cron in ("*/90 * * * *", "0 1,*/48 * * *", "0 0 */45 * *", "0 0 1 */18 *", "0 0 * * */14"):
        with pytest.raises(InvalidArgument, match="use `every`"):
            Timing(cron=cron, timezone="UTC").check_steps()
