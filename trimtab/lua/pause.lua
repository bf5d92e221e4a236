-- Pause or resume the queue, or publish why its workers are backing off. `inspect` returns both reasons.
-- KEYS: the queue's prefix and the limit; docs/queue-protocol.md lists all keys.
-- ARGV: `paused` and a reason, or `outage`, a reason and its time to live in ms. An empty reason ends that state.
-- Reply: 1
local call = redis.call
local own, shared = KEYS[1] .. ':3:', KEYS[1] .. ':'
local key = ARGV[1] == 'outage' and shared .. 'outage' or shared .. 'paused'
local wake = own .. 'wake'
call('UNLINK', key) -- start with a write that needs no memory, so that this works at maxmemory
if ARGV[2] ~= '' then
  call('HSET', key, 'reason', ARGV[2])
  if ARGV[3] then
    call('PEXPIREAT', key, string.format('%.0f', call('TIME')[1] * 1000 + ARGV[3]))
  end
elseif call('LLEN', wake) == 0 then
  call('LPUSH', wake, '1')
end
return 1
