-- Reads the index, and changes nothing. It follows entries.lua.
-- A row is {cursor, owner, summary}. The summary is empty if only the queue knows the job's state.

-- The ended jobs that a page includes before the index has recorded them. More make each page slower.
local MAX_UNRECORDED = 500

local function row_of(id, entry)
  return {entry.created .. id, entry.owner, entry.summary ~= '' and is_current(id, entry) and entry.summary or ''}
end

local function append(list, values)
  for _, value in ipairs(values) do list[#list + 1] = value end
  return list
end

local function running_ids()
  local ids = {}
  for _, lease in ipairs(call('ZRANGE', queue .. '3:leases', 0, -1)) do
    ids[#ids + 1] = string.match(lease, '[^:]*$')
  end
  return ids
end

local function unrecorded_ids()
  local now_ms = now_s * 1000 + math.floor(time[2] / 1000)
  local overdue = call('ZRANGEBYSCORE', queue .. '3:deadlines', '-inf', now_ms, 'LIMIT', 0, MAX_UNRECORDED)
  return append(overdue, call('SRANDMEMBER', queue .. 'ended', MAX_UNRECORDED))
end

-- Returns cursors in no order, which include the `count` newest before `before` that may be in one of the states.
function verbs.cursors(scope, before, count, ...)
  local cursors, states = {}, {}
  for _, state in ipairs({...}) do
    states[state] = true
    append(cursors, call('ZREVRANGEBYLEX', index .. state .. ':' .. scope, '(' .. before, '-', 'LIMIT', 0, count))
  end
  if states.queued then return cursors end
  for _, id in ipairs(append(states.running and running_ids() or {}, unrecorded_ids())) do
    local entry = read_entry(id)
    for _, each in ipairs(entry and scopes_of(id, entry) or {}) do
      if each == scope then cursors[#cursors + 1] = entry.created .. id end
    end
  end
  return cursors
end

function verbs.rows(...)
  local rows = {}
  for _, id in ipairs({...}) do
    local entry = read_entry(id)
    rows[#rows + 1] = entry and row_of(id, entry)
  end
  return rows
end

-- Returns {id, owner} for each job with this token among those of the given owners, or of all. A line has no other id.
function verbs.find(token, ...)
  if batch_of(token) then
    local entry = read_entry(token)
    return {entry and {token, entry.owner}}
  end
  local jobs = {}
  for _, owner in ipairs(... and {...} or append({''}, call('SMEMBERS', index .. 'owners'))) do
    local id = owner == '' and token or token .. '@' .. owner
    jobs[#jobs + 1] = stage_of(id) and {id, owner}
  end
  return jobs
end

function verbs.batch_owner(batch, ...)
  for _, state in ipairs({...}) do
    local cursor = call('ZRANGE', index .. state .. ':batch=' .. batch, 0, 0)[1]
    local entry = cursor and read_entry(string.match(cursor, '^%d+(.*)$'))
    if entry then return entry.owner end
  end
end

function verbs.counts(scope, ...)
  local counts = {}
  for i, state in ipairs({...}) do counts[i] = call('ZCARD', index .. state .. ':' .. scope) end
  return counts
end

-- Returns those of the ids whose entry is missing or outdated. If `suspects_restarts` is 1, that includes all jobs that
-- could have been started again, and have ended differently.
function verbs.stale(suspects_restarts, ...)
  local ids = {}
  for _, id in ipairs({...}) do
    local entry = read_entry(id)
    local can_restart = entry and (entry.state == 'failed' or entry.state == 'cancelled')
    local is_about_to_be_recorded = entry and call('SISMEMBER', queue .. 'ended', id) == 1
    local is_stale = not (is_about_to_be_recorded or entry and is_current(id, entry))
    if is_stale or suspects_restarts == '1' and can_restart then ids[#ids + 1] = id end
  end
  return ids
end

-- Returns the queue's arrivals, how many of them the index has seen, and the keys of the results.
function verbs.progress()
  local counters = call('HMGET', queue .. 'counters', 'arrivals', 'requeued')
  local seen = tonumber(call('HGET', index .. 'progress', 'arrivals')) or 0
  return {(counters[1] or 0) + (counters[2] or 0), seen, result_hashes}
end

return verbs[ARGV[1]](unpack(ARGV, 2))
