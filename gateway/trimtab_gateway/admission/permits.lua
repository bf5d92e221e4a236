-- One gateway's round of admission: store the slots that it holds, and decide on its claims atomically.
-- KEYS[1]  hash: gateway id -> {"at": ms, "held": {"": slots}, "wants": [["", 1, rank in ms, true for a job]],
--          "waiting": n, "in_flight": n, "low_priority": [waiting, in flight], "protects": whether it has requests
--          that are not of low priority, "servers": {engine: slots held there, engine .. " tasks": those
--          that tasks take, endpoint .. " limit": slots of the limit in use there}, "jobs": those on serving servers,
--          "models": [[server, model, ms since it was sent there]], "verdicts": a string with the learned slots}.
--          The policy's other keys are derived from it.
-- ARGV     gateway id; its row, with "claims": [[rank in ms from now, "job" or whether "waiting" leaves it out, and for a
--          prediction its engine, or "" if it has none, that engine's slots, and a limit of its own, or -1 if a worker
--          holds its slot of the limit; and for a submission the slots that it shares with tasks]] in place of "at"
--          and "wants", and "counts": {counter: increment}, or "" to delete the row; 1 to announce that a
--          slot is free; the limit to use if none is published, or 0 for no limit; the queue's key prefix, or "";
--          and optionally the slots that are held on servers that do not serve, and the most that they may extend the limit to
-- Reply    {a digit per claim: 1 if granted; this gateway's share of the limit, or -1; 1 if another gateway protects;
--          the other gateways' "servers", added up, as JSON; the sum of their "jobs"; a list of their "verdicts";
--          and, only if its row has "models", theirs as JSON}
local call, key, gateway, queue = redis.call, KEYS[1], ARGV[1], ARGV[5]
local PERMIT_MS = 3000 -- a silent gateway's permits are freed after this long
local WANT_MS = 250 -- and its claims stop taking precedence
local ROW_MS = 60000 -- and it no longer counts when the limit is split for a Redis outage
local COUNTERS_MS = 86400000 -- the counters of a removed policy expire after a day
local SLOTS = ''
local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local used, wants, elsewhere, models, verdicts = 0, {}, {}, {}, {}
local gateways, waiting, in_flight, jobs = 1, 0, 0, 0
local low_waiting, low_in_flight, protects = 0, 0, false

local function add_row(row)
  used = used + (row.held[SLOTS] or 0)
  waiting, in_flight = waiting + row.waiting, in_flight + row.in_flight
  if row.low_priority then
    low_waiting, low_in_flight = low_waiting + row.low_priority[1], low_in_flight + row.low_priority[2]
  end
end

local function add_other_row(text)
  local row = cjson.decode(text)
  local age = math.abs(now - row.at)
  assert(age < ROW_MS)
  gateways = gateways + 1
  protects = protects or row.protects
  for _, use in ipairs(row.models or {}) do
    models[#models + 1] = {use[1], use[2], use[3] + age}
  end
  if age >= PERMIT_MS then return end
  add_row(row)
  jobs = jobs + (row.jobs or 0)
  verdicts[#verdicts + 1] = row.verdicts
  for engine, count in pairs(row.servers or {}) do
    elsewhere[engine] = (elsewhere[engine] or 0) + count
  end
  for _, want in ipairs(age < WANT_MS and row.wants or {}) do
    wants[#wants + 1] = {rank = want[3] + row.at, is_job = want[4]}
  end
end

local rows = call('HGETALL', key)
for i = 1, #rows, 2 do
  if rows[i] ~= gateway and not pcall(add_other_row, rows[i + 1]) then -- expired or malformed
    call('HDEL', key, rows[i])
  end
end
local others_are_waiting = #wants > 0

local own = ARGV[2] ~= '' and cjson.decode(ARGV[2]) or {held = {}, claims = {}, counts = {}, waiting = 0, in_flight = 0}
add_row(own)

-- While both gateways and queue workers have requests waiting, each side can get half of the limit.
local limit = queue ~= '' and tonumber(call('GET', key:sub(1, -#'admission' - 1) .. 'limit')) or nil
if not limit and ARGV[4] ~= '0' then
  limit = tonumber(ARGV[4])
end
-- The limit is derived from the serving servers, so requests on any other take no part of it.
local extension = ARGV[6] and limit and limit > 0 and math.max(math.min(ARGV[6] + 0, ARGV[7] - limit), 0) or 0
local slots, has_backlog = limit or math.huge, false
local has_workers = limit and queue ~= ''
if has_workers then
  local workers = call('ZCOUNT', queue .. ':3:leases', now, '+inf')
  local places = workers > 0 and call('HGET', queue .. ':3:places', 'places')
  if places then
    workers = workers + struct.unpack('<d', places) -- requests that cost more than one slot
  end
  has_backlog = call('EXISTS', queue .. ':3:waiting') == 1
  -- Workers get their half one slot at a time, so that a backlog without workers blocks no more than one.
  local entitled = has_backlog and math.min(math.floor(limit / 2), workers + 1) or 0
  slots = limit - math.max(workers, entitled)
end

local function held(name)
  return (own.servers[name] or 0) + (elsewhere[name] or 0)
end

local flags, denied = {}, {}
for i, claim in ipairs(own.claims) do
  local rank, taken = claim[1] + now, used
  local is_job = claim[2] == 'job'
  for _, want in ipairs(wants) do
    -- Jobs keep no order between gateways, because a server would idle while its slot is handed over.
    if want.rank < rank and not (is_job and want.is_job) then taken = taken + 1 end
  end
  local engine = claim[3]
  local has_room = not engine or (engine ~= '' and held(engine) < claim[4])
  if has_room and claim[6] then has_room = held(engine) + held(engine .. ' tasks') < claim[6] end
  local is_leased = claim[5] == -1
  if has_room and (is_leased or taken < math.min(slots + extension, claim[5] or math.huge)) then
    flags[i] = '1'
    if engine then own.servers[engine] = (own.servers[engine] or 0) + 1 end
    if not is_leased then
      used = used + 1
      own.held[SLOTS] = own.held[SLOTS] + 1
    end
    if not claim[2] then -- any other request is counted as it is in the next round
      own.waiting, own.in_flight = own.waiting - 1, own.in_flight + 1
      waiting, in_flight = waiting - 1, in_flight + 1
    end
  else
    flags[i] = '0'
    if not is_leased then denied[#denied + 1] = {SLOTS, 1, claim[1], is_job or nil} end
  end
end

if has_workers then
  local wanted = used + #wants + #denied
  -- It is negative if only workers' requests are on servers that do not serve.
  local reserved = math.max(used - extension, math.min(wanted - extension, math.ceil(limit / 2)))
  local before = tonumber(call('GET', queue .. ':gateway_slots')) or 0
  if reserved ~= 0 or before ~= 0 then
    call('SET', queue .. ':gateway_slots', string.format('%d', reserved), 'PX', PERMIT_MS)
  end
  local has_work = reserved < before and (has_backlog or call('EXISTS', queue .. ':3:due') == 1)
  if has_work and call('LLEN', queue .. ':3:wake') == 0 then
    call('LPUSH', queue .. ':3:wake', '1')
  end
end

local counters = key .. ':counters'
for name, increment in pairs(own.counts) do
  call('HINCRBY', counters, name, string.format('%d', increment))
end
local stamp = string.format('%.0f', now)
call('HSETNX', counters, 'since', stamp)
call('HSET', counters, 'waiting', string.format('%d', math.max(waiting, 0)), 'in_flight', string.format('%d', in_flight), 'at', stamp,
  'low_priority_waiting', string.format('%d', low_waiting), 'low_priority_in_flight', string.format('%d', low_in_flight))
call('PEXPIRE', counters, COUNTERS_MS)

if ARGV[2] == '' then
  call('HDEL', key, gateway)
else
  own.at, own.wants, own.claims, own.counts = now, denied, nil, nil
  call('HSET', key, gateway, cjson.encode(own))
  call('PEXPIRE', key, ROW_MS)
end
if ARGV[3] == '1' and others_are_waiting then
  call('PUBLISH', key .. ':changed', gateway)
end
local own_slots = limit and limit > 0 and math.max(math.floor(slots / gateways), 1) or -1
return {table.concat(flags), own_slots, protects and 1 or 0, cjson.encode(elsewhere), jobs, verdicts,
  own.models and cjson.encode(models) or nil}
