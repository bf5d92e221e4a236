-- Included before the scripts that read due times.

local ENTRY_COST = 600 -- The budget is in bytes read, and each task counts as this many more.

-- Return a task's `eta`, or '' if it has none. The last one counts, because the task's arguments come first.
local function due_time(task)
  local last
  local _, stop = string.find(task, '"eta":', 1, true)
  while stop do
    last = stop
    _, stop = string.find(task, '"eta":', stop, true)
  end
  return last and string.match(string.sub(task, last + 1, last + 40), '^ ?"?(%d[%dTZ:.+-]*)') or ''
end

