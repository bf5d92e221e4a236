-- Counts the attempts that have ended in a BullMQ queue, from its events. Their results stay in Redis.
-- KEYS  events
-- ARGV  the id of the last event that was counted ('' counts none), the most events to read
-- Replies {the newest id, succeeded, failed, 1 if no event since that id was left out, else 0}.
local since, most = ARGV[1], tonumber(ARGV[2])
local events = redis.call('XREVRANGE', KEYS[1], '+', since == '' and '-' or since, 'COUNT', since == '' and 1 or most)
local succeeded, failed, added = 0, 0, nil
for index = #events, 1, -1 do
  local values, event = events[index][2], {}
  for first = 1, #values, 2 do event[values[first]] = values[first + 1] end
  if since ~= '' and events[index][1] ~= since then
    -- An attempt that will be retried ends with `waiting`, or after a backoff with `delayed`, as a new job also may.
    local is_retried = (event.event == 'waiting' and (event.prev == 'active' or event.prev == 'failed'))
      or (event.event == 'delayed' and event.jobId ~= added)
    if event.event == 'completed' then
      succeeded = succeeded + 1
    elseif event.event == 'failed' or is_retried then
      failed = failed + 1
    end
  end
  added = event.event == 'added' and event.jobId
end
return {events[1] and events[1][1] or '0-0', succeeded, failed, since ~= '' and #events < most and 1 or 0}
