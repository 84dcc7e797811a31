# The jobs of test_sidekiq.py.

require "sidekiq"
require "sidekiq/api"

Sidekiq.configure_client { |config| config.redis = {network_timeout: 60} }
Sidekiq.configure_server do |config|
  config.redis = {network_timeout: 60}
  config[:poll_interval_average] = 1
end

class Record
  include Sidekiq::Job

  def perform(name)
    Sidekiq.redis { |redis| redis.sadd("done", name) }
  end
end

class Fail
  include Sidekiq::Job
  sidekiq_options retry: 0

  def perform
    raise "as planned"
  end
end
