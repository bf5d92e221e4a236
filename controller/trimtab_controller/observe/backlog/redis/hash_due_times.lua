-- Read as many tasks of a hash as the budget allows, going on from a cursor.
-- KEYS: the hash. ARGV: the budget, the cursor, and the endings of the tasks to report. Without any, all are reported.
-- Returns the next cursor, the hash's size, how many tasks were read, and the id and due time of each reported task.

local MAX_PAGE = 32
local budget = tonumber(ARGV[1])
local cursor = ARGV[2]
local size = redis.call('HLEN', KEYS[1])

local function is_reported(task)
  for index = 3, #ARGV do
    if string.sub(task, -#ARGV[index]) == ARGV[index] then
      return true
    end
  end
  return #ARGV == 2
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
      if is_reported(task) then
        reported[#reported + 1] = { id, due_time(task) }
      end
    end
  end
end
return { cursor, size, read, reported }
