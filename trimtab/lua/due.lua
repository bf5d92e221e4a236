-- Included in next.lua, whose locals it uses: once deferred requests become urgent, they get one in SHARE starts,
-- however many other requests are queued.
local SHARE = 4
local earliest = n > 0 and not lane and free > 0 and starts % SHARE == 0 and call('ZRANGE', due, 0, 0, 'WITHSCORES') or {}
if earliest[1] and completions > 0 then
  -- The time that all requests due with this one take at that share.
  local takes = service_us / completions / 1000 * (2 + SHARE * call('ZCOUNT', due, '-inf', earliest[2]) / math.max(limit, 1))
  if earliest[2] - now < takes then
    call('ZREM', due, earliest[1])
    call('ZADD', waiting, RECORDED, earliest[1])
    call('HINCRBY', counters, 'due_starts', 1)
  end
end
