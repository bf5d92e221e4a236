-- One publish of one policy: all of its keys change in this step, or none does.
-- KEYS  ranking, weights, limit, fence, overloaded, and the queue's counters if there is a default limit
-- ARGV  epoch (0: whichever is stored), seq, lifetime in ms, channel, limit ('' leaves it alone, 'keep' lets it live on), default limit ('' likewise),
--       seconds until what waits is served ('' unless overloaded), SHA-1 of the ranking that the publish before this one left ('' if not known),
--       document ('' keeps the ranking and lets it live on)
-- Replies {'ok' | 'epoch' | 'seq' | 'fence' | 'ranking', stored epoch, stored seq}: 'epoch' and 'seq' mean refused as too old; 'fence' and
--         'ranking' that no publish wrote that key: nothing but a foreign fence is changed, and this one may be sent again.
--         An 'ok' has a fourth element: 1 if the policy now has a ranking, else 0.
-- The first command that writes is one that a full Redis refuses, so that nothing is half done.
local epoch, seq, lifetime = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3]
local stored = redis.pcall('HMGET', KEYS[4], 'epoch', 'seq')
local no_hash = stored.err and string.find(stored.err, 'WRONGTYPE', 1, true)
if stored.err and not no_hash then return stored end
local stored_epoch, stored_seq = tonumber(stored[1] or 0) or -1, tonumber(stored[2] or 0) or -1
local function possible(number) return number >= 0 and number <= 2 ^ 52 end -- false for "not a number" too
if no_hash or not (possible(stored_epoch) and possible(stored_seq)) then
  redis.call('DEL', KEYS[4])
  return {'fence', 0, 0}
end
if epoch == 0 then epoch = stored_epoch end
if epoch < stored_epoch then return {'epoch', stored_epoch, stored_seq} end
if seq <= stored_seq then return {'seq', stored_epoch, stored_seq} end
if ARGV[8] ~= '' and seq == stored_seq + 1 then
  local stands = redis.pcall('GET', KEYS[1])
  if stands and (type(stands) == 'table' or redis.sha1hex(stands) ~= ARGV[8]) then return {'ranking', stored_epoch, stored_seq} end
end

local weights = {}
for i, row in ipairs(ARGV[9] ~= '' and cjson.decode(ARGV[9]).endpoints or {}) do
  weights[2 * i - 1], weights[2 * i] = row.weight, row.endpoint
end
redis.call('HSET', KEYS[4], 'epoch', string.format('%d', epoch), 'seq', string.format('%d', seq))
local has_ranking = 1
if ARGV[9] == '' then
  has_ranking = redis.call('PEXPIRE', KEYS[1], lifetime)
  redis.call('PEXPIRE', KEYS[2], lifetime)
else
  redis.call('SET', KEYS[1], ARGV[9], 'PX', lifetime)
  redis.call('DEL', KEYS[2])
  for first = 1, #weights, 1000 do
    redis.call('ZADD', KEYS[2], unpack(weights, first, math.min(first + 999, #weights)))
  end
  redis.call('PEXPIRE', KEYS[2], lifetime)
end
if ARGV[5] == 'keep' then
  redis.call('PEXPIRE', KEYS[3], lifetime)
elseif ARGV[5] ~= '' then
  redis.call('SET', KEYS[3], ARGV[5], 'PX', lifetime)
end
if ARGV[7] == '' then redis.call('DEL', KEYS[5]) else redis.call('SET', KEYS[5], ARGV[7], 'PX', lifetime) end
-- A key of the wrong type there is the queue's trouble, which its own scripts tell.
if ARGV[6] ~= '' then redis.pcall('HSET', KEYS[6], 'default_limit', ARGV[6]) end
redis.call('PUBLISH', ARGV[4], string.format('%d', seq))
return {'ok', epoch, seq, has_ranking}
