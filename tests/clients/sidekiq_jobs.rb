# Two queues of Sidekiq: every job whose addition was acknowledged is done. Any error ends the program.

require "sidekiq"

Redis.silence_deprecations = true

class Work
  include Sidekiq::Worker

  def perform(job)
    Sidekiq.redis { |redis| redis.sadd("done", [job]) }
  end
end

# The worker process loads this file too.
if Sidekiq.server?
  Sidekiq.logger.level = Logger::WARN
  Sidekiq.error_handlers << ->(_error, _context) { exit!(1) }
  return
end

QUEUES = %w[high low].freeze
# The producer waits while this many jobs are open.
MAX_OPEN = 100

$stdout.sync = true
ENV["REDIS_URL"] = "redis://#{ARGV[0]}:#{ARGV[1]}"
worker = spawn("sidekiq", "--require", File.expand_path(__FILE__), *QUEUES.flat_map { |queue| ["--queue", queue] }, out: :err)
at_exit { Process.kill("KILL", worker) if worker }

input = Thread.new { $stdin.read }
added = finished = 0
while input.alive? || finished < added
  if Process.wait(worker, Process::WNOHANG)
    worker = nil
    abort "the worker has ended"
  end
  if input.alive? && added - finished < MAX_OPEN
    Work.set(queue: QUEUES[added % 2]).perform_async(added)
    added += 1
  else
    sleep 0.05
  end
  count = Sidekiq.redis { |redis| redis.scard("done") }
  print "\n" * (count - finished)
  finished = count
end
