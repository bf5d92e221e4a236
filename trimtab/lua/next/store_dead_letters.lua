-- Store `dead_letters`, and delete old ones.

if #dead_letters > 0 or now - window_at >= 5000 then
  local max_dead, dead_ttl = match(settings, '^%d+ %d+ (%d+) (%d+)')
  for _, b in ipairs(dead_letters) do
    local lease, reason, result = unpack(b)
    local expiry = now + (result and result_ttl or dead_ttl)
    local _, _, _, _, attempt, _, cost, priority, _, enqueued, digest, head, id = match(lease, LEASE)
    call('ZADD', shared .. 'dead', now, id)
    call('HSET', shared .. 'reasons', id, table.concat({attempt, cost, priority, digest, max_dead, expiry}, ':') .. '\n' .. reason)
    call('HINCRBY', counters, 'dead', 1)
    if result then -- a client that knows no `failed` reads it as any other result
      finish(id, 'done', digest, match(lease, '^%d+:[^:]+'), attempt, priority, enqueued, head, result, true)
      if overflow then
        overflow, overflow_changed = overflow + #result, true
      end
    else
      finish(id, 'dead', digest, match(lease, '^%d+'), attempt, priority, enqueued, head, reason, true)
    end
  end
  -- include letters.lua
end
