-- Wake one idle worker if there is work and a free slot; that worker wakes the next.
-- KEYS: the queue's prefix and the limit; docs/queue-protocol.md lists all keys.
-- ARGV: default_limit. Call it after changing the limit. Reply: 1 if a worker was woken, else 0.
local call = redis.call
local own, shared = KEYS[1] .. ':3:', KEYS[1] .. ':'
local limit = call('GET', KEYS[2]) or call('HGET', shared .. 'counters', 'default_limit') or ''
limit = tonumber(string.match(limit, '^%d+$') or ARGV[1])
local used = call('ZCARD', own .. 'leases')
local places = used > 0 and call('HGET', own .. 'places', 'places')
if places then
  used = used + struct.unpack('<d', places)
end
if used < limit and call('EXISTS', own .. 'waiting', own .. 'due') > 0 and call('LLEN', own .. 'wake') == 0 then
  call('LPUSH', own .. 'wake', '1')
  return 1
end
return 0
