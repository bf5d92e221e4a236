-- Settle leases and take requests atomically. The order keeps the limit safe: settle, reclaim, then check the limit.
-- KEYS: the queue's prefix and the limit; docs/queue-protocol.md has all keys.
-- ARGV: `repeated n alone lease_ms default_limit result_ttl_ms max_attempts aging_us max_dead dead_ttl_ms`, nonce,
--       then for each lease to settle: verb, lease, value
--   repeated 1: this is a retry after a lost reply. alone 1: this worker holds nothing else, and takes nothing until the
--   job that it gets now is settled. The nonce is unique for each call, and has no colon.
--   done  value = result          retry  value = delay_ms:reason
--   dead  value = reason          back   value = delay_ms or empty; the attempt is not counted
-- Reply: {wait_ms, flags, lease, payload, lease, payload, ...}; one flag per settled lease, 1 settled, 0 the lease was lost,
--   and then F if nothing was taken because Redis is full;
--   wait_ms: if nothing was taken, the time until the next lease, delay or deadline expires
-- A request that was running when REPEATED_LOSS workers died may be the cause. It is the only job in its reply, and its
-- lease says whether it may start: 2 yes, alone; 1 not yet: keep it or give it `back`, and call again with `alone`.
local call, match, argv = redis.call, string.match, ARGV
local time = call('TIME')
local now_us = time[1] * 1000000 + time[2]
local started = time[1] .. string.sub('00000' .. time[2], -6) -- formatting a large number costs as much as a command
local now = math.floor(now_us / 1000)
local repeated, n, alone_here, lease_ms, default_limit, result_ttl, settings = match(argv[1], '^(%d) (%d+) (%d) (%d+) (%d+) (%d+) (.*)$')
n = tonumber(n)
local LEASE = '^%d+:([^:]+):(%d+):(%d):%d+:((%d+):(%d+):(%d+):(%-?%d+):(%d+):(%d+):(%w+):(%-?%d+)):(.*)$'
local RECORD = '^(%d+):(%d+):(%d+):(%-?%d+):(%d+):(%d+):(%w+):(%-?%d+)$'
local RECORDED = 0.5 -- a score with this fraction marks a request that has a record
local REPEATED_LOSS = 2 -- a single loss is usually a node failure or a deployment, not the request's fault
local MAX_OVERFLOW_BYTES = 1048576 -- results that are a little larger than their payloads must not stop the queue
local own = KEYS[1] .. ':3:'  -- prefix of this format's keys
local shared = KEYS[1] .. ':' -- prefix of the shared keys and of earlier formats' keys
local waiting, leases, requests, counters = own .. 'waiting', own .. 'leases', shared .. 'requests', shared .. 'counters'
local due = own .. 'due' -- the backlog of deferred requests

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
local gone = {}    -- ids whose payload is not needed any more
local returned = {} -- leases to requeue or dead-letter
local buried = {}  -- what becomes a dead letter
local due_at -- id -> due time in ms, of the deferred requests among the results
local flags = ''
local rare = call('EXISTS', own .. 'waited', own .. 'called_off', shared .. 'waiters', shared .. 'followed', own .. 'overflow') > 0

-- At maxmemory, Redis rejects a script's first write if it could need memory, and allows all after one that cannot.
-- Finished work is always stored. `overflow` is how much more its results took than its payloads freed while Redis was
-- full: nothing starts while that is large, yet a Redis that is full of payloads drains.
local overflow, overflow_changed
local probe = redis.pcall('ZADD', leases, 'XX', '0', '')
if probe ~= 0 and string.find(probe.err, 'OOM', 1, true) then
  call('SREM', own .. 'waited', '')
  overflow = tonumber(call('HGET', own .. 'overflow', 'bytes')) or 0
elseif rare or probe ~= 0 then
  call('UNLINK', own .. 'overflow') -- also raises any other refusal of writes
end

local function finish(id, state, digest, stamp, attempts, priority, enqueued, head, text)
  results[#results + 1] = id
  results[#results + 1] = state .. ' ' .. digest .. ' ' .. stamp .. ' ' .. attempts .. ' ' .. enqueued .. ' ' .. started .. '\n' .. text
  if state ~= 'dead' then
    gone[#gone + 1] = id
  end
  if priority == '0' and head ~= '0' then -- deferred
    due_at = due_at or {}
    due_at[id] = (enqueued - head) / 1000
  end
end

for i = 3, #argv, 3 do
  local verb, lease, value = argv[i], argv[i + 1], argv[i + 2]
  local stamp, start, charged, attempt, priority, enqueued, digest, head, id =
    match(lease, '^((%d+):[^:]+):(%d+):%d:%d+:(%d+):%d+:%d+:(%-?%d+):%d+:(%d+):(%w+):(%-?%d+):(.*)$')
  local flag = '0'
  if start and call('ZREM', leases, lease) == 1 then
    flag = '1'
    changed = true
    leased = leased - 1
    extra = extra - (charged - 1)
    if rare and call('SREM', own .. 'called_off', lease) == 1 then
      -- Its waiters have been notified, so discard the outcome.
      call('HINCRBY', counters, 'released', '1')
      call('HINCRBY', counters, 'cancelled', '1')
    elseif verb == 'done' then
      local spent = now_us - start
      if spent < 1 then
        spent = 1
      end
      completions = completions + 1
      service_us = service_us + spent
      if priority == '0' and head ~= '0' then -- deferred
        call('HINCRBY', counters, 'due_done', 1)
        call('HINCRBY', counters, 'due_us', spent)
      end
      local bucket = math.ceil(math.log(spent / 1000) * 5.770780163555854)
      if bucket <= 0 then
        bucket = 0 -- and never -0, which would be a field of its own
      elseif bucket > 80 then
        bucket = 80
      end
      call('HINCRBY', counters, string.format('service:%d', bucket), '1')
      finish(id, 'done', digest, stamp, attempt, priority, enqueued, head, value)
      if overflow then
        overflow, overflow_changed = math.max(overflow + #value - call('HSTRLEN', requests, id), 0), true
      end
    else
      local delay = 0
      if verb == 'retry' then
        delay, value = match(value, '^(%d+):(.*)$')
      elseif verb == 'back' then
        delay = match(value, '^%d+$') or 0
      end
      call('HINCRBY', counters, verb == 'back' and 'released' or 'failures', '1')
      returned[#returned + 1] = {verb, lease, value, tonumber(delay)}
    end
  elseif start and verb == 'done' then
    -- A completion that is retried after a lost reply is not a lost lease.
    local outcome = 'done ' .. digest .. ' ' .. stamp
    for _, name in ipairs(call('SMEMBERS', own .. 'results')) do
      local known = call('HGET', own .. 'results:' .. name, id)
      if known and string.sub(known, 1, #outcome) == outcome and string.find(known, '^%s', #outcome + 1) then
        flag = '1'
      end
    end
  end
  flags = flags .. flag
end

local limit = tonumber(match(call('GET', KEYS[2]) or call('HGET', counters, 'default_limit') or '', '^%d+$') or default_limit)
local kept_free = math.floor(limit / 10) -- slots that deferred requests may not use, so others need not wait for them
local sweep = math.abs(now - swept_at) >= 10
local tick = math.abs(now - looked_at) >= 1000
local stand_in = '0:trimtab:%.0f:0:1:0:1:0:1:0:0:places that workers of a later release hold'

-- Workers of earlier releases share the limit. A placeholder among their leases reserves the slots that this format
-- needed in the last second. Check their usage before reserving more, or when they have work.
local function look()
  local theirs = shared .. 'leases'
  if reserved > 0 and not call('ZSCORE', theirs, string.format(stand_in, reserved)) then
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
  look()
  local their_line, their_leases, their_delayed, their_deadlines = shared .. 'waiting', shared .. 'leases', shared .. 'delayed', shared .. 'deadlines'
  others_line = call('ZCARD', their_line)
  looked_limit = limit
  if others + others_line > 0 or call('EXISTS', their_delayed, their_deadlines) > 0 then
    others_until = now + 600000
    changed = true

    -- include adopt.lua
  end
end

local back = at - now > 1000 and at - now
-- include clock.lua

local expired = 0
if sweep or #returned > 0 then
  local function stand(id, priority, enqueued, head) -- requeue at the original position
    if priority == '0' and head ~= '0' then -- deferred
      call('ZADD', due, (enqueued - head) / 1000, id)
    else
      call('ZADD', waiting, enqueued - head + RECORDED, id)
    end
  end

  -- Sweep expired leases, delays and deadlines: at most 100 of each per call, and at most every 10 ms.
  if sweep then
    local expired_leases = call('ZRANGEBYSCORE', leases, '-inf', now, 'LIMIT', 0, 100)
    if #expired_leases > 0 then
      changed = true
      for _, lease in ipairs(expired_leases) do
        call('ZREM', leases, lease)
        leased = leased - 1
        local _, charged, _, _, attempt = match(lease, LEASE)
        extra = extra - ((charged or 1) - 1)
        if rare and call('SREM', own .. 'called_off', lease) == 1 then
          call('HINCRBY', counters, 'cancelled', 1)
        elseif charged then
          returned[#returned + 1] = {'lost', lease, 'the worker was lost: its lease ran out on attempt ' .. attempt, 0}
        end
      end
      call('HINCRBY', counters, 'lost', #expired_leases)
    end
  end

  for _, r in ipairs(returned) do
    local verb, lease, reason, delay = unpack(r)
    -- `attempt` counts the starts, `lost` those whose worker was lost.
    local _, _, alone, record, attempt, lost, cost, priority, deadline, enqueued, digest, head, id = match(lease, LEASE)
    local most = tonumber(match(settings, '^%d+'))
    if verb == 'lost' then
      lost = lost + 1
    end
    if verb == 'dead' or verb == 'retry' and attempt - lost >= most or verb == 'lost' and alone == '2' and lost >= most then
      buried[#buried + 1] = {lease, reason}
    else
      if verb ~= 'back' then
        record = table.concat({attempt + 1, lost, cost, priority, deadline, enqueued, digest, head}, ':')
        call('HINCRBY', counters, 'retries', 1)
      end
      call('HSET', own .. 'records', id, record)
      if delay > 0 then
        call('ZADD', own .. 'delayed', now + delay, id)
      else
        stand(id, priority, enqueued, head)
      end
      if deadline ~= '0' then
        call('ZADD', own .. 'deadlines', deadline, id)
      end
    end
  end

  if sweep then
    for _, id in ipairs(call('ZRANGEBYSCORE', own .. 'delayed', '-inf', now, 'LIMIT', 0, 100)) do
      local priority, enqueued, head = match(call('HGET', own .. 'records', id) or '', '(%-?%d+):%d+:(%d+):%w+:(%-?%d+)$')
      call('ZREM', own .. 'delayed', id)
      stand(id, priority, enqueued or started, head or '0')
    end

    for _, id in ipairs(call('ZRANGEBYSCORE', own .. 'deadlines', '-inf', now, 'LIMIT', 0, 100)) do
      call('ZREM', own .. 'deadlines', id)
      if call('ZREM', waiting, id) + call('ZREM', own .. 'delayed', id) + call('ZREM', due, id) > 0 then
        local attempt, _, _, priority, _, enqueued, digest, head = match(call('HGET', own .. 'records', id) or '1:0:1:0:0:0:0:0', RECORD)
        call('HDEL', own .. 'records', id)
        expired = expired + 1
        finish(id, 'expired', digest, '0', attempt - 1, priority, enqueued, head, '')
      end
    end
  end
end

local gateway_slots = tonumber(call('GET', shared .. 'gateway_slots')) or 0 -- reserved by admission control
local free = limit - leased - extra - others - others_extra - gateway_slots
local beyond = looked and 0 or math.max(free - (reserved - leased - extra), 0)
free = free - beyond
local function more() -- free slots, including those beyond the current reservation
  if not looked then
    looked = true
    local before = others + others_extra
    look()
    free = free + beyond + before - others - others_extra
  end
  return free
end

local reply = {0, flags}
local blocked, empty, closed = false, false, false

if n > 0 and repeated == '1' then
  -- The lost reply may have carried leases: they bear this call's nonce, so hand out the same ones again.
  for _, lease in ipairs(call('ZRANGE', leases, 0, -1)) do
    local nonce, id = match(lease, '^%d+:([^:]+):%d+:%d:%d+:%d+:%d+:%d+:%-?%d+:%d+:%d+:%w+:%-?%d+:(.*)$')
    local payload = nonce == argv[2] and call('HGET', requests, id)
    if payload then
      call('ZADD', leases, now + lease_ms, lease)
      reply[#reply + 1] = lease
      reply[#reply + 1] = payload
      n = 0
    end
  end
end

local paused = n > 0 and overflow and overflow > MAX_OVERFLOW_BYTES
if paused then
  n, blocked, reply[2] = 0, true, flags .. 'F'
end

-- include due.lua

-- Bound each call to about 1,000 expired requests, so that it neither blocks Redis nor exceeds Lua's unpack limit.
while n > 0 and not blocked and not closed and #results < 3000 and (free > 0 or more() > 0) do
  local line, popped = waiting, n == 1 and call('ZPOPMIN', waiting) or call('ZPOPMIN', waiting, math.ceil(math.min(n, free)))
  if #popped == 0 and call('EXISTS', due) == 1 then -- the backlog is empty, so take deferred requests
    local room = math.floor(math.min(n, more() - kept_free))
    if room > 0 then
      line, popped = due, call('ZPOPMIN', due, room)
      call('HINCRBY', counters, 'due_starts', #popped / 2)
    end
  end
  if #popped == 0 then
    empty = true
    break
  end
  local expiry = now + lease_ms
  expiry = string.format('%d%03d', expiry / 1000, expiry % 1000) -- quicker than as one number
  local given, ids, recorded = {}, {}, {}
  for i = 1, #popped, 2 do
    local id, place = popped[i], popped[i + 1]
    local record = (line == due or string.find(place, '.', 1, true)) and call('HGET', own .. 'records', id)
    local lost, cost, deadline, enqueued, digest, charged, can_wait = '0', '1', '0', place, '0', 1, false
    local attempt, priority, head, _
    if record then
      attempt, lost, cost, priority, deadline, enqueued, digest, head = match(record, RECORD)
      can_wait = priority == '0' and head ~= '0'
      if cost ~= '1' then
        -- Gateways may keep half of the limit in use, so a higher charge would wait for ever.
        charged = math.min(tonumber(cost), gateway_slots > 0 and math.max(math.floor(limit / 2), 1) or limit)
      end
    end
    local alone = lost ~= '0' and tonumber(lost) >= REPEATED_LOSS
    if closed or alone and #ids + #reply > 2 then
      closed = true
      call('ZADD', line, place, id)
    elseif blocked or charged > free and charged > more() then
      blocked = true -- keep strict order, so that cheap requests cannot starve an expensive one
      call('ZADD', line, place, id)
    else
      if record then
        recorded[#recorded + 1] = id
        if deadline ~= '0' then
          call('ZREM', own .. 'deadlines', id)
        end
      end
      if deadline ~= '0' and tonumber(deadline) <= now then
        expired = expired + 1
        finish(id, 'expired', digest, '0', attempt - 1, priority, enqueued, head, '')
      else
        free = free - charged
        extra = extra + charged - 1
        if now_us > tonumber(enqueued) and not can_wait then
          waited_us = waited_us + now_us - enqueued
        end
        closed = alone
        given[#given + 1] = expiry
        given[#given + 1] = started .. ':' .. argv[2] .. ':' .. (cost == '1' and cost or charged) .. (alone and ':' .. 1 + alone_here .. ':' or ':0:') .. lease_ms
          .. ':' .. (record or '1:0:1:0:0:' .. (#place == 16 and place or string.format('%.0f', place)) .. ':0:0') .. ':' .. id
        ids[#ids + 1] = id
      end
    end
  end
  if #recorded > 0 then
    call('HDEL', own .. 'records', unpack(recorded))
  end
  if #ids > 0 then
    call('ZADD', leases, unpack(given))
    local payloads = call('HMGET', requests, unpack(ids))
    local before = #reply
    for i = 1, #ids do
      if payloads[i] then
        reply[#reply + 1] = given[2 * i]
        reply[#reply + 1] = payloads[i]
      else
        local _, charged = match(given[2 * i], LEASE)
        call('ZREM', leases, given[2 * i])
        free = free + charged
        extra = extra - (charged - 1)
        buried[#buried + 1] = {given[2 * i], 'payload lost: Redis evicted or lost it'}
      end
    end
    local count = (#reply - before) / 2
    n = n - count
    leased = leased + count
    starts = starts + count
    changed = true
  end
end

if #buried > 0 or now - window_at >= 5000 then
  local max_dead, dead_ttl = match(settings, '^%d+ %d+ (%d+) (%d+)')
  for _, b in ipairs(buried) do
    local lease, reason = unpack(b)
    local _, _, _, _, attempt, _, cost, priority, _, enqueued, digest, head, id = match(lease, LEASE)
    call('ZADD', shared .. 'dead', now, id)
    call('HSET', shared .. 'reasons', id, table.concat({attempt, cost, priority, digest, max_dead, now + dead_ttl}, ':') .. '\n' .. reason)
    call('HINCRBY', counters, 'dead', 1)
    finish(id, 'dead', digest, match(lease, '^%d+'), attempt, priority, enqueued, head, reason)
  end
  -- include letters.lua
end

if #results > 0 then
  -- Results with the same TTL alternate between two hashes. Each hash expires as a whole after its last result's TTL,
  -- just before it is used again.
  local ttl = tonumber(result_ttl)
  local slot = math.floor(now / ttl)
  local name = result_ttl .. (slot % 2 == 0 and ':0' or ':1')
  local ordinary, kept_until = results, (slot + 2) * ttl - 1
  if due_at then
    -- include keep.lua
  end
  if #ordinary > 0 then
    call('HSET', own .. 'results:' .. name, unpack(ordinary))
  end
  if overflow_changed then -- it ends when the results that caused it expire
    kept_until = string.format('%.0f', math.max(kept_until, tonumber(call('HGET', own .. 'overflow', 'until')) or 0))
    call('HSET', own .. 'overflow', 'bytes', string.format('%.0f', overflow), 'until', kept_until)
    call('PEXPIREAT', own .. 'overflow', kept_until)
  end
  if #ordinary > 0 and (slot ~= kept_slot or ttl ~= kept_ttl) then
    kept_ttl, kept_slot, kept_changed, changed = ttl, slot, true, true
    call('PEXPIREAT', own .. 'results:' .. name, (slot + 2) * ttl - 1)
    for _, hash in ipairs(call('SMEMBERS', own .. 'results')) do
      if call('EXISTS', own .. 'results:' .. hash) == 0 then
        call('SREM', own .. 'results', hash)
      end
    end
    call('SADD', own .. 'results', name)
  end
  local hash, first -- the alternating hashes in which earlier releases look for results
  for i = 1, (rare or now < others_until) and #results or 0, 2 do
    local id, outcome = results[i], results[i + 1]
    call('SMOVE', shared .. 'followed', shared .. 'ended', id)
    local theirs = call('SREM', shared .. 'waiters', id) == 1
    if call('SREM', own .. 'waited', id) == 1 or theirs then
      call('PUBLISH', shared .. 'waiters:' .. id, match(outcome, '^%l+'))
    end
    if theirs or now < others_until then
      if not hash then
        local turn = math.floor(now / 600000)
        if results_slot > 0 and math.abs(turn - results_slot) > 2000 then
          turn = results_slot -- their workers rotate on a TTL other than ten minutes
        elseif turn ~= results_slot then
          -- Rotate as their workers do; otherwise their next result would delete the one written here.
          call('UNLINK', shared .. 'results:' .. turn % 2)
          if turn ~= results_slot + 1 then
            call('UNLINK', shared .. 'results:' .. (turn + 1) % 2)
          end
          results_slot, changed = turn, true
        end
        hash = shared .. 'results:' .. turn % 2
        first = call('EXISTS', hash) == 0
      end
      call('HSET', hash, id, (string.gsub(outcome, '^cancelled ([^\n]*\n)', 'dead %1cancelled')))
    end
  end
  if first then
    call('PEXPIREAT', hash, now + 1800000)
  end
  if #gone > 0 then
    call('HDEL', requests, unpack(gone))
  end
  if expired > 0 then
    call('HINCRBY', counters, 'expired', expired)
  end
end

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
      call('ZREM', theirs, string.format(stand_in, reserved))
    end
    if hold > 0 then
      -- The placeholder outlives the leases it represents, and expires when no worker of this format runs.
      local last = call('ZRANGE', leases, -1, -1, 'WITHSCORES')[2]
      call('ZADD', theirs, math.max(now + 10000, last or 0), string.format(stand_in, hold))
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

local room = limit - used - others - others_extra - gateway_slots
if empty and #reply == 2 then
  call('UNLINK', own .. 'wake') -- the backlog is empty, so remove any stale wake-up
elseif not blocked and room > 0 and call('LLEN', own .. 'wake') == 0
  and (call('ZCARD', waiting) > 0 or room - kept_free > 0 and call('EXISTS', due) == 1) then
  call('LPUSH', own .. 'wake', '1')
end

if paused then
  reply[1] = 1000 -- results that expire wake nobody
elseif #reply == 2 and n > 0 then
  -- A worker that starts a job later tracks that job's expiry itself.
  local soonest = again and now or now + math.max(1000, math.min(4000, lease_ms))
  for _, key in ipairs({leases, own .. 'delayed', own .. 'deadlines'}) do
    local first = call('ZRANGE', key, 0, 0, 'WITHSCORES')
    soonest = math.min(soonest, tonumber(first[2]) or soonest)
  end
  reply[1] = math.max(soonest - now, 1)
end
return reply
