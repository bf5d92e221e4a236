-- Included in next.lua, whose locals it uses: after the clock was set back, makes timers expire within their duration.
if back or tick and leased > 0 then
  -- A lease may also have been renewed before that.
  local held = call('ZRANGEBYSCORE', leases, back and '-inf' or now + lease_ms + 1, '+inf', 'WITHSCORES')
  for i = 1, #held, 2 do
    local latest = now + (match(held[i], '^%d+:[^:]+:%d+:%d:(%d+)') or lease_ms)
    if tonumber(held[i + 1]) > latest then
      call('ZADD', leases, latest, held[i])
    end
  end
end
if back then
  local delayed = call('ZRANGE', own .. 'delayed', 0, 9999, 'WITHSCORES')
  for i = 1, #delayed, 2 do
    call('ZADD', own .. 'delayed', delayed[i + 1] - back, delayed[i])
  end
  for _, id in ipairs(call('ZRANGE', own .. 'deadlines', 0, 9999)) do
    local deadline, enqueued = match(call('HGET', own .. 'records', id) or '', '^%d+:%d+:%d+:%-?%d+:(%d+):(%d+)')
    if deadline then
      call('ZADD', own .. 'deadlines', math.min(deadline, now + deadline - math.floor(enqueued / 1000)), id)
    end
  end
  window_at, prev_at, swept_at, changed = now, now, 0, true
end
