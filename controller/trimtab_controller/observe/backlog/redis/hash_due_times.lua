-- Read as many tasks of a hash as the budget allows, going on from a cursor.
-- KEYS: the hash. ARGV: the budget, the cursor, and for a shared hash, the endings of the entries to report.
-- Returns the next cursor, the hash's size, how many tasks were read, and each reported task's id, due time and route.

local MAX_PAGE = 32
local ROUTE_BYTES = 520 -- An exchange's name and a routing key have at most 255 each.
local budget = tonumber(ARGV[1])
local cursor = ARGV[2]
local size = redis.call('HLEN', KEYS[1])

-- A shared hash's entry ends in `"EXCHANGE", "KEY"]`. Return that, unless the entry is certainly another queue's.
local function route_to_report(task)
  if #ARGV == 2 then
    return ''
  end
  -- Only a named exchange's bindings tell the queue. The text is reversed, so that the search can be anchored.
  local reversed = string.match(string.reverse(string.sub(task, -ROUTE_BYTES)), '^%]"[^"]*" ?,"[^"]+"')
  if reversed then
    return string.reverse(reversed)
  end
  for index = 3, #ARGV do
    if string.sub(task, -#ARGV[index]) == ARGV[index] then
      return '"", ' .. ARGV[index]
    end
  end
end

local is_read, read, reported = {}, 0, {}
local page = 1 -- The first page is small, because the tasks may be large.
while read < size and budget > 0 do
  local reply = redis.call('HSCAN', KEYS[1], cursor, 'COUNT', page)
  local fields = reply[2]
  cursor = reply[1]
  budget = budget - ENTRY_COST
  for index = 1, #fields, 2 do
    local id, task = fields[index], fields[index + 1]
    budget = budget - #task - ENTRY_COST
    page = math.max(math.min(math.floor(budget / (#task + ENTRY_COST)), MAX_PAGE), 1)
    if not is_read[id] then
      is_read[id] = true
      read = read + 1
      local route = route_to_report(task)
      if route then
        reported[#reported + 1] = { id, due_time(task), route }
      end
    end
  end
end
return { cursor, size, read, reported }
