"""Sidekiq 7, which keeps the histograms of its jobs' times with BITFIELD."""

import os
from pathlib import Path

import pytest
import redis

from tests.programs import installed
from tests.programs.running import Program, eventually, output_of

JOBS = Path(__file__).with_name("sidekiq_jobs.rb")
COUNT = 50
SUMMARY = """
require "sidekiq/metrics/query"
histograms = Sidekiq::Metrics::Query.new.for_job("Record").job_results["Record"].hist
puts histograms.values.flatten.sum, Sidekiq::DeadSet.new.size, Sidekiq::ProcessSet.new.size
"""


@pytest.mark.programs
def test_sidekiq_runs_jobs_a_delay_and_a_failure_and_keeps_their_metrics(server):
    gems = installed.sidekiq()
    libraries = [*gems.glob("*/lib"), *gems.glob("*/lib/concurrent-ruby")]
    variables = {"RUBYLIB": ":".join(map(str, libraries)), "REDIS_URL": f"redis://{server.address}"}
    [program] = gems.glob("sidekiq-7*/bin/sidekiq")

    def ruby(code):
        return output_of("ruby", "-r", JOBS, "-e", code, **variables).splitlines()

    with (
        Program(["ruby", program, "-r", JOBS], env=os.environ | variables),
        redis.from_url(server.url) as client,
    ):
        ruby("Record.perform_async('first')")
        eventually(lambda: client.sismember("done", "first"))
        ruby(f"Record.perform_in(2, 'later'); {COUNT}.times {{ |n| Record.perform_async(n) }}")

        server.disturb()

        ruby("Fail.perform_async")
        eventually(lambda: client.scard("done") == COUNT + 2)
        eventually(lambda: ruby(SUMMARY)[-3:] == [str(COUNT + 2), "1", "1"])
