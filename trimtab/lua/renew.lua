-- Renew leases. ARGV: lease_ms, then the leases.
-- KEYS: the queue's prefix and the limit; docs/queue-protocol.md lists all keys.
-- Reply: one flag per lease: 1 renewed; 2 renewed, but the request was cancelled; 0 lost: it expired or was
--   settled.
local call = redis.call
local own, shared = KEYS[1] .. ':3:', KEYS[1] .. ':'
local time = call('TIME')
local expiry = math.floor(time[1] * 1000 + time[2] / 1000) + tonumber(ARGV[1])
local flags = {}
call('ZREM', own .. 'leases', '') -- start with a write that needs no memory, so that renewal works at maxmemory
local cancelled = call('EXISTS', own .. 'called_off') == 1
for i = 2, #ARGV do
  if call('ZSCORE', own .. 'leases', ARGV[i]) then
    call('ZADD', own .. 'leases', 'XX', expiry, ARGV[i])
    flags[#flags + 1] = cancelled and call('SISMEMBER', own .. 'called_off', ARGV[i]) == 1 and '2' or '1'
  else
    flags[#flags + 1] = '0'
  end
end
local places = call('HGET', own .. 'places', 'places')
if places then
  -- The placeholder among earlier releases' leases must outlive these leases; see next.lua.
  local stand_in = string.format('0:trimtab:%.0f:0:1:0:1:0:1:0:0:places that workers of a later release hold',
    struct.unpack('<d', places, 9))
  call('ZADD', shared .. 'leases', 'XX', 'GT', expiry, stand_in)
end
return table.concat(flags)
