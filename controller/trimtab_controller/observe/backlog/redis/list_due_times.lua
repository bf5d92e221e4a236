-- Return the due times of all tasks in a list, or nothing if one has none or the budget is too small.
-- KEYS: the list. ARGV: the budget.

local budget = tonumber(ARGV[1])
local length = redis.call('LLEN', KEYS[1])
local times = {}
if length * ENTRY_COST > budget then
  return {}
end
for index = 0, length - 1 do
  local task = redis.call('LINDEX', KEYS[1], index)
  local time = due_time(task)
  budget = budget - #task - ENTRY_COST
  if time == '' or budget < 0 then
    return {}
  end
  times[index + 1] = time
end
return times
