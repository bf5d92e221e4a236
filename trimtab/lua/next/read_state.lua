-- Read the counters, and declare what the later steps collect.

-- The totals that each call changes share one binary field: as text, converting them took a quarter of the run time.
-- Earlier releases write it too, and count their slots in `taken`; only this format uses `places`.
local TOTALS, PLACES = '<dddddddddddddd', '<ddddddddddd'
local at, inflight_ms, extra_ms, taken, starts, completions, waited_us, service_us, window_at, window_starts, prev_at,
  prev_starts, results_slot, swept_at = 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0
local extra, reserved, peak, looked_at, looked_limit, others, others_extra, others_line, others_until,
  kept_ttl, kept_slot = 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0
local stored = call('HGET', counters, 'totals')
if stored then
  at, inflight_ms, extra_ms, taken, starts, completions, waited_us, service_us, window_at, window_starts, prev_at,
    prev_starts, results_slot, swept_at = struct.unpack(TOTALS, stored)
end
stored = call('HGET', own .. 'places', 'places')
if stored then
  extra, reserved, peak, looked_at, looked_limit, others, others_extra, others_line, others_until,
    kept_ttl, kept_slot = struct.unpack(PLACES, stored)
end
local extra_stored, kept_changed = extra, false
local leased = call('ZCARD', leases)
if leased == 0 then
  extra = 0 -- without leases the sum must be 0, which corrects any drift
end
local leased_before, extra_before = leased + others, extra + others_extra
local changed = false -- whether the totals must be written
local results = {} -- id, outcome, ...: written at the end
local unneeded_payloads = {}    -- ids whose payload is not needed any more
local returned = {} -- leases to requeue or dead-letter
local dead_letters = {}  -- what becomes a dead letter
local due_at -- id -> due time in ms, of the deferred requests among the results
local flags = ''
-- One call tells whether any of the less common features is in use.
local has_rare_keys = call('EXISTS', own .. 'waited', own .. 'called_off', shared .. 'waiters', shared .. 'followed',
  own .. 'overflow', own .. 'lane_of', shared .. 'paused') > 0
