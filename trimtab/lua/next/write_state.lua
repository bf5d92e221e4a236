-- Write the counters, and reserve this format's slots among those of earlier releases.

local again = false
if empty and #reply == 2 and others_line == 0 and call('ZCARD', shared .. 'waiting') > 0 then
  again, changed, looked_at = true, true, 0 -- producers of earlier releases have work: the next call fetches it
end
local used = leased + extra
if changed or tick and used + reserved > 0 then
  -- In flight was constant since the last write, so the integral over that time is exact.
  local span = at > 0 and now > at and now - at or 0
  if sweep then
    swept_at = now
  end
  if now - window_at >= 5000 then
    -- Keep the start count at two earlier times, from which enqueue.lua estimates retry_after.
    prev_at, prev_starts = window_at > 0 and window_at or now, window_starts
    window_at, window_starts = now, starts
  end
  local moved = looked or again or kept_changed or extra ~= extra_stored or used > peak
  peak = math.max(peak, used)
  local hold = math.max(reserved, used)
  if tick and not again then
    hold, peak, looked_at = peak, used, now
  end
  if hold ~= reserved or tick and hold > 0 then
    moved = true
    local theirs = shared .. 'leases'
    if reserved > 0 and hold ~= reserved then
      call('ZREM', theirs, string.format(PLACEHOLDER, reserved))
    end
    if hold > 0 then
      -- The placeholder outlives the leases it represents, and expires when no worker of this format runs.
      local last = call('ZRANGE', leases, -1, -1, 'WITHSCORES')[2]
      call('ZADD', theirs, math.max(now + 10000, last or 0), string.format(PLACEHOLDER, hold))
    end
    taken = taken - math.max(reserved - 1, 0) + math.max(hold - 1, 0)
    reserved = hold
  end
  call('HSET', counters, 'totals', struct.pack(TOTALS, now, inflight_ms + leased_before * span,
    extra_ms + extra_before * span, taken, starts, completions, waited_us, service_us, window_at, window_starts, prev_at,
    prev_starts, results_slot, swept_at))
  if moved then
    call('HSET', own .. 'places', 'places',
      struct.pack(PLACES, extra, reserved, peak, looked_at, looked_limit, others, others_extra, others_line, others_until,
        kept_ttl, kept_slot))
  end
end
