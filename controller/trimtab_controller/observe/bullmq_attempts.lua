-- Counts the attempts that have ended in a BullMQ queue, from its events. Their results stay in Redis.
-- KEYS  events
-- ARGV  the id of the last event that was counted ('' counts none), the most events to read, the prefix of a job's key
-- Replies {the newest id, completed jobs, failed jobs, 1 if no event since that id was left out, else 0, returned jobs}.
-- A returned job has gone back to the queue: {its id, its returns in these events, its earlier returns, its retries}.
local since, most, job_prefix = ARGV[1], tonumber(ARGV[2]), ARGV[3]
local events = redis.call('XREVRANGE', KEYS[1], '+', since == '' and '-' or since, 'COUNT', since == '' and 1 or most)
local succeeded, failed, added = 0, 0, nil
local returns, last_event, exhausted = {}, {}, {}
for index = #events, 1, -1 do
  local values, event = events[index][2], {}
  for first = 1, #values, 2 do event[values[first]] = values[first + 1] end
  local name, id = event.event, event.jobId
  if since ~= '' and events[index][1] ~= since and id then
    -- A retry has the same events as a job that postpones itself or is rate-limited. A new job may also be delayed.
    local has_returned = (name == 'waiting' and (event.prev == 'active' or event.prev == 'failed'))
      or ((name == 'delayed' or name == 'waiting-children') and id ~= added)
    if has_returned then
      returns[id] = (returns[id] or 0) + 1
    elseif name == 'completed' then
      succeeded = succeeded + 1
    elseif name == 'failed' then
      failed = failed + 1
    elseif name == 'retries-exhausted' then
      exhausted[id] = tonumber(event.attemptsMade)
    end
    if has_returned or name == 'active' or name == 'completed' or name == 'failed' then last_event[id] = name end
  end
  added = name == 'added' and id
end

local returned = {}
for id, count in pairs(returns) do
  -- `ats` counts a job's starts, and `atm` those that have failed or completed. The job may have been removed.
  local counters = redis.call('HMGET', job_prefix .. id, 'ats', 'atm')
  local started, made = tonumber(counters[1]) or 0, tonumber(counters[2]) or exhausted[id] or 0
  local finished = (last_event[id] == 'completed' or last_event[id] == 'failed') and 1 or 0
  local running = last_event[id] == 'active' and 1 or 0
  returned[#returned + 1] = {id, count, math.max(started - finished - running - count, 0), math.max(made - finished, 0)}
end
return {events[1] and events[1][1] or '0-0', succeeded, failed, since ~= '' and #events < most and 1 or 0, returned}
