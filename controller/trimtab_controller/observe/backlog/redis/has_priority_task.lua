-- Return 1 if a list's newest item is a Celery task with a priority, and was not sent to a queue of the list's own name.
-- KEYS: the list. ARGV: that name, as JSON.

local PROPERTIES_BYTES = 2000 -- A task ends with its properties.

local properties = string.sub(redis.call('LINDEX', KEYS[1], 0) or '', -PROPERTIES_BYTES)
local has_priority = string.find(properties, '"priority": ?[1-9]')
local routing_key = string.match(properties, '"routing_key": ?("[^"]*")')
return (has_priority and routing_key and routing_key ~= ARGV[1]) and 1 or 0
