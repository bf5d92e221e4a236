-- Deletes a policy's limit if it is below the queue's default, so that the default applies now and not at its expiry.
-- KEYS  limit, overloaded, the queue's counters
-- ARGV  the lifetime of a published limit, in ms. A limit that lives longer, or for ever, was set by a person.
-- Replies the deleted limit, or nil.
redis.call('DEL', KEYS[2])
local remaining = redis.call('PTTL', KEYS[1])
if remaining < 0 or remaining > tonumber(ARGV[1]) then return nil end
local limit = tonumber(redis.call('GET', KEYS[1]))
local default = tonumber(redis.call('HGET', KEYS[3], 'default_limit'))
if not limit or (default and limit >= default) then return nil end
redis.call('DEL', KEYS[1])
return limit
