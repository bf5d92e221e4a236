-- Included in next.lua, whose locals it uses: migrates the requests that earlier releases enqueued, and those of their
-- lost workers. A client substitutes this text for the `include` line. Everything else works without it.

local function ended(id) -- the request's stored result, or '' if there is none
  for _, hash in ipairs(call('SMEMBERS', own .. 'results')) do
    local known = call('HGET', own .. 'results:' .. hash, id)
    if known then
      return known
    end
  end
  return ''
end

-- Migrate a request to this format: into the backlog or, for a lease, as lease text. Returns nil if it already ended.
local function adopt(ticket, place, in_hand)
  local attempt, lost, cost, priority, deadline, enqueued, digest, id =
    match(ticket, '^(%d+):(%d+):(%d+):(%-?%d+):(%d+):(%d+):(%w+):(.*)$')
  if not id or #enqueued ~= 16 then -- format 1 had neither `lost` nor `digest`
    attempt, cost, priority, deadline, enqueued, id = match(ticket, '^(%d+):(%d+):(%-?%d+):(%d+):(%d+):(.*)$')
    lost, digest = '0', '0'
  end
  if not id then
    return nil -- not a request
  end
  call('ZREM', their_deadlines, ticket)
  local known = ended(id)
  local state, same = match(known, '^(%l+) (%w+)')
  if state == 'cancelled' or state == 'done' and (digest == '0' or digest == same) then
    call('HINCRBY', counters, state == 'done' and 'arrivals' or 'cancelled', state == 'done' and -1 or 1)
    results[#results + 1] = id
    results[#results + 1] = known
    unneeded_payloads[#unneeded_payloads + 1] = id
    return nil
  end
  local head = place and enqueued - place or priority * match(settings, ' (%d+)')
  local record = table.concat({attempt, lost, cost, priority, deadline, enqueued, digest, string.format('%.0f', head)}, ':')
  if in_hand then
    return record .. ':' .. id
  end
  call('HSET', own .. 'records', id, record)
  call('ZADD', waiting, enqueued - head + RECORDED, id)
  if deadline ~= '0' then
    call('ZADD', own .. 'deadlines', deadline, id)
  end
end

for _, lease in ipairs(call('ZRANGEBYSCORE', their_leases, '-inf', now, 'LIMIT', 0, 100)) do
  call('ZREM', their_leases, lease)
  sweep = true
  if lease == string.format(PLACEHOLDER, reserved) then
    taken = taken - (reserved - 1)
    reserved = 0
  else
    local head, charged, rest = match(lease, '^(%d+:%w+:(%d+):)(.*)$')
    head, charged, rest = head or '', charged or 1, rest or ''
    local alone, ticket = match(rest, '^(%d):(%d+:%d+:%d+:%-?%d+:%d+:' .. string.rep('%d', 16) .. ':%w+:.*)$')
    others, others_extra, taken = others - 1, others_extra - (charged - 1), taken - (charged - 1)
    local request = adopt(ticket or rest, nil, true)
    if request then
      call('ZADD', leases, now, head .. (alone or '0') .. ':0:' .. request)
      leased, extra = leased + 1, extra + charged - 1
    else
      call('HINCRBY', counters, 'lost', 1)
    end
  end
end
for _, ticket in ipairs(call('ZRANGEBYSCORE', their_delayed, '-inf', now, 'LIMIT', 0, 100)) do
  call('ZREM', their_delayed, ticket)
  adopt(ticket)
end
for _, ticket in ipairs(call('ZRANGEBYSCORE', their_deadlines, '-inf', now, 'LIMIT', 0, 100)) do
  call('ZREM', their_deadlines, ticket)
  if call('ZREM', their_line, ticket) + call('ZREM', their_delayed, ticket) > 0 then
    adopt(ticket)
    sweep = true
  end
end
if n > 0 and limit > leased + extra + others + others_extra then
  -- Migrate as many queued requests as can start, if they are older than those queued in this format.
  local most = math.min(n, 100)
  local last = tonumber(call('ZRANGE', waiting, most - 1, most - 1, 'WITHSCORES')[2])
  local first = call('ZRANGE', their_line, 0, most - 1, 'WITHSCORES')
  for i = 1, #first, 2 do
    if not last or tonumber(first[i + 1]) < last then
      call('ZREM', their_line, first[i])
      adopt(first[i], first[i + 1])
      others_line = others_line - 1
    end
  end
end
