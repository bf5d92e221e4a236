-- Included in next.lua, whose locals it uses: deletes the oldest dead letters that exceed the TTL or the maximum count
-- that was set on the worker that dead-lettered them.
local count, last = call('ZCARD', shared .. 'dead'), 9
repeat
  local oldest, old = call('ZRANGE', shared .. 'dead', 0, last), {}
  for i, about in ipairs(#oldest > 0 and call('HMGET', shared .. 'reasons', unpack(oldest)) or {}) do
    local most, ends = match(about or '', '^%d+:%d+:%-?%d+:%w+:(%d+):(%d+)\n')
    if not ends then -- stored by format 1 or 2, which kept 10,000 for a week unless told otherwise
      most, ends = math.max(max_dead, 10000), call('ZSCORE', shared .. 'dead', oldest[i]) + math.max(dead_ttl, 604800000)
    end
    if tonumber(ends) <= now or count - i >= tonumber(most) then
      old[#old + 1] = oldest[i]
    end
  end
  if #old > 0 then
    call('ZREM', shared .. 'dead', unpack(old))
    call('HDEL', shared .. 'reasons', unpack(old))
    call('HDEL', requests, unpack(old))
  end
  local more = #old > last
  count, last = count - #old, last == 9 and 499 or 500
until not more or last == 500
