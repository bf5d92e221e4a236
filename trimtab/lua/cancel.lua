-- Cancel requests. ARGV: at most 500 ids.
-- KEYS: the queue's prefix and the limit; docs/queue-protocol.md lists all keys.
-- Reply: text, one flag per id: 0 unknown or finished; 1 was queued, and will never start; 2 is in flight. Its worker is
--   notified on the channel `cancelled` and in the reply of `renew`. It ends as cancelled, whatever its handler returns.
local call, match = redis.call, string.match
local own, shared = KEYS[1] .. ':3:', KEYS[1] .. ':'
local time = call('TIME')
local hour = math.floor(time[1] / 3600)
local kept = '3600000:' .. hour % 2 -- for an hour or two, as next.lua keeps results
local flags, rest = {}, {}

local function finish(id, digest, flag)
  call('HSET', own .. 'results:' .. kept, id, 'cancelled ' .. digest .. '\n')
  call('PEXPIREAT', own .. 'results:' .. kept, (hour + 2) * 3600000 - 1)
  call('SADD', own .. 'results', kept)
  if call('SREM', own .. 'waited', id) + call('SREM', shared .. 'waiters', id) > 0 then
    call('PUBLISH', shared .. 'waiters:' .. id, 'cancelled')
  end
  if flag == '1' then
    call('HDEL', shared .. 'requests', id)
    call('HINCRBY', shared .. 'counters', 'cancelled', 1)
  end
  return flag
end

for i, id in ipairs(ARGV) do
  flags[i] = '0'
  if call('ZREM', own .. 'waiting', id) + call('ZREM', own .. 'delayed', id) + call('ZREM', own .. 'due', id) > 0 then
    local digest = match(call('HGET', own .. 'records', id) or '', '(%w+):%-?%d+$')
    call('HDEL', own .. 'records', id)
    call('ZREM', own .. 'deadlines', id)
    flags[i] = finish(id, digest or '0', '1')
  elseif call('HEXISTS', shared .. 'requests', id) == 1 and call('HEXISTS', shared .. 'reasons', id) == 0 then
    rest[id] = i
  end
end

for _, lease in ipairs(next(rest) and call('ZRANGE', own .. 'leases', 0, -1) or {}) do
  local digest, id = match(lease, '^%d+:[^:]+:%d+:%d:%d+:%d+:%d+:%d+:%-?%d+:%d+:%d+:(%w+):%-?%d+:(.*)$')
  if rest[id or ''] then
    call('SADD', own .. 'called_off', lease)
    call('HDEL', shared .. 'requests', id) -- its worker has the payload, and the id can be reused
    call('PUBLISH', shared .. 'cancelled', id)
    flags[rest[id]], rest[id] = finish(id, digest, '2'), nil
  end
end

-- Any remaining ids are in an earlier release's keys. Its workers cannot be notified, but their results are discarded.
for _, name in ipairs(next(rest) and {'waiting', 'delayed', 'leases'} or {}) do
  for _, member in ipairs(call('ZRANGE', shared .. name, 0, -1)) do
    local ticket = name == 'leases' and match(member, '^%d+:%w+:(.*)$') or member
    local digest, id = match(ticket, '^[%d:-]-:' .. string.rep('%d', 16) .. ':(%w+):(.*)$')
    if not rest[id or ''] then -- format 1 had no digest
      digest, id = '0', match(ticket, '^[%d:-]-:' .. string.rep('%d', 16) .. ':(.*)$')
    end
    if rest[id or ''] then
      if name ~= 'leases' then
        call('ZREM', shared .. name, member)
        call('ZREM', shared .. 'deadlines', member)
      end
      flags[rest[id]], rest[id] = finish(id, digest, name == 'leases' and '2' or '1'), nil
    end
  end
end
return table.concat(flags)
