-- Read the limit, and count the slots that workers of earlier releases hold.

local limit = tonumber(match(call('GET', KEYS[2]) or call('HGET', counters, 'default_limit') or '', '^%d+$') or default_limit)
if has_rare_keys and call('EXISTS', shared .. 'paused') == 1 then
  limit = 0
end
local kept_free = math.floor(limit / 10) -- slots that deferred requests may not use, so others need not wait for them
local sweep = math.abs(now - swept_at) >= 10
local tick = math.abs(now - looked_at) >= 1000
local PLACEHOLDER = '0:trimtab:%.0f:0:1:0:1:0:1:0:0:places that workers of a later release hold'

-- Workers of earlier releases share the limit. A placeholder among their leases reserves the slots that this format
-- needed in the last second. Check their usage before reserving more, or when they have work.
local function count_earlier_leases()
  local theirs = shared .. 'leases'
  if reserved > 0 and not call('ZSCORE', theirs, string.format(PLACEHOLDER, reserved)) then
    reserved = 0 -- the placeholder expired because no worker of this format was running
  end
  others = call('ZCARD', theirs) - math.min(reserved, 1)
  if others == 0 then
    taken = math.max(reserved - 1, 0) -- corrects drift, as above
  end
  others_extra = taken - math.max(reserved - 1, 0)
end

local looked = tick or others_line > 0 or limit ~= looked_limit or n > reserved - leased - extra
if looked then
  count_earlier_leases()
  local their_line, their_leases, their_delayed, their_deadlines = shared .. 'waiting', shared .. 'leases', shared .. 'delayed', shared .. 'deadlines'
  others_line = call('ZCARD', their_line)
  looked_limit = limit
  if others + others_line > 0 or call('EXISTS', their_delayed, their_deadlines) > 0 then
    others_until = now + 600000
    changed = true

    -- include adopt.lua
  end
end
