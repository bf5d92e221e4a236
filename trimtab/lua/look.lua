-- Return a request's state. KEYS: the queue's prefix and the limit; docs/queue-protocol.md lists all keys.
-- ARGV: id, register (1: publish on the channel `waiters:ID` when it ends).
-- Reply: {state, text}: done and its result; dead and the reason; expired; cancelled; pending (waiting or in flight); unknown.
local call, id = redis.call, ARGV[1]
local own, shared = KEYS[1] .. ':3:', KEYS[1] .. ':'
local kept = call('SMEMBERS', own .. 'results')
for i, name in ipairs(kept) do
  kept[i] = own .. 'results:' .. name
end
kept[#kept + 1], kept[#kept + 2] = shared .. 'results:0', shared .. 'results:1' -- of earlier releases
for _, hash in ipairs(kept) do
  local known = call('HGET', hash, id)
  if known then
    local _, newline, state = string.find(known, '^(%l+) [^\n]*\n') -- a pattern would take long over a large result
    return {state, string.sub(known, newline + 1)}
  end
end
if call('HEXISTS', shared .. 'requests', id) == 0 then
  return {'unknown', ''}
end
local buried = call('HGET', shared .. 'reasons', id)
if buried then
  return {'dead', string.match(buried, '^[^\n]*\n(.*)$')}
end
if ARGV[2] == '1' then
  call('SREM', own .. 'waited', '') -- start with a write that needs no memory, so that waiters work at maxmemory
  call('SADD', own .. 'waited', id)
  local places = call('HGET', own .. 'places', 'places')
  if not places or struct.unpack('<d', places, 65) > 0 then
    call('SADD', shared .. 'waiters', id) -- a worker of an earlier release may have it
  end
end
return {'pending', ''}
