-- Count ARGV[1] bytes towards the pause of a queue whose Redis is full. KEYS[1]: the queue's prefix.
-- The queue takes deleted results as freed memory, but those that have moved into a batch still use it.
local overflow = KEYS[1] .. ':3:overflow'
if redis.call('EXISTS', overflow) == 1 then
  redis.call('HDEL', overflow, '') -- at maxmemory, Redis rejects a script whose first write needs memory
  redis.call('HINCRBY', overflow, 'bytes', ARGV[1])
end
