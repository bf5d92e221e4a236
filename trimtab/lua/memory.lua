-- Return Redis's `maxmemory` in bytes, or 0 if it has none or this user may not ask.
-- KEYS: the queue's prefix and the limit, so that a cluster runs this on the queue's node.
local info = redis.pcall('INFO', 'memory')
return type(info) == 'string' and tonumber(string.match(info, '\nmaxmemory:(%d+)')) or 0
