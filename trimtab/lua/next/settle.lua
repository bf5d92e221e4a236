-- End the caller's leases. Fills `results`, `returned` and `flags`.

local function finish(id, state, digest, stamp, attempts, priority, enqueued, head, text, keeps_payload)
  if attempts ~= '1' then
    if state == 'expired' then
      text = match(call('HGET', own .. 'notes', id) or '', '\n(.*)$') or ''
    end
    call('HDEL', own .. 'notes', id)
  end
  results[#results + 1] = id
  results[#results + 1] = state .. ' ' .. digest .. ' ' .. stamp .. ' ' .. attempts .. ' ' .. enqueued .. ' ' .. started .. '\n' .. text
  if not keeps_payload then
    unneeded_payloads[#unneeded_payloads + 1] = id
  end
  if has_rare_keys then
    -- include leave_lane.lua
  end
  if priority == '0' and head ~= '0' then -- deferred
    due_at = due_at or {}
    due_at[id] = (enqueued - head) / 1000
  end
end

-- Take a request out of the backlog if the expiry of this lease has put it there, and no attempt has followed.
-- An outage of Redis expires all leases, and the first call after it requeues their requests.
local function take_back(lease)
  local _, charged, _, _, attempt, lost, cost, priority, deadline, enqueued, digest, head, id = match(lease, LEASE)
  local record = table.concat({attempt + 1, lost + 1, cost, priority, deadline, enqueued, digest, head}, ':')
  if call('HGET', own .. 'records', id) ~= record or call('ZREM', waiting, id) + call('ZREM', due, id) == 0 then
    return false
  end
  call('HDEL', own .. 'records', id)
  call('ZREM', own .. 'deadlines', id)
  starts, leased, extra = starts + 1, leased + 1, extra + (charged - 1) -- the first start has been counted as lost
  return true
end

for i = 3, #argv - 2, 3 do
  local verb, lease, value = argv[i], argv[i + 1], argv[i + 2]
  local stamp, start, charged, attempt, priority, enqueued, digest, head, id =
    match(lease, '^((%d+):[^:]+):(%d+):%d:%d+:(%d+):%d+:%d+:(%-?%d+):%d+:(%d+):(%w+):(%-?%d+):(.*)$')
  local flag = '0'
  local is_whole = verb == 'whole'
  if is_whole then
    verb = 'done'
  end
  if start and (call('ZREM', leases, lease) == 1 or is_whole and take_back(lease)) then
    flag = '1'
    changed = true
    leased = leased - 1
    extra = extra - (charged - 1)
    if has_rare_keys and call('SREM', own .. 'called_off', lease) == 1 then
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
      if verb == 'retry' or verb == 'again' then
        delay, value = match(value, '^(%d+):(.*)$')
      elseif verb == 'back' then
        delay = match(value, '^%d+$') or 0
      end
      call('HINCRBY', counters, verb == 'back' and 'released' or 'failures', '1')
      returned[#returned + 1] = {verb, lease, value, tonumber(delay)}
    end
  elseif start and (verb == 'done' or verb == 'failed') then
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
