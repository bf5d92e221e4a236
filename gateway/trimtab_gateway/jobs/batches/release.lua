-- Shorten the life of an output file that has been fetched or is being deleted, and then of its batch. This works at
-- maxmemory, and does nothing for any other file, or a second time.
-- KEYS[1]: the file's hash. store.py describes the other keys, which have the same hash tag.
-- ARGV: the time, and the seconds for which the file is still kept.
local call = redis.call
local home, id = string.match(KEYS[1], '^(.*:)file:(.*)$')
local seconds = tonumber(ARGV[2])
if call('HDEL', KEYS[1], 'is_unfetched') == 0 or call('TTL', KEYS[1]) <= seconds then return end

call('HSET', KEYS[1], 'expires_at', ARGV[1] + seconds)
for _, kind in ipairs({'file:', 'chunks:', 'results:'}) do call('EXPIRE', home .. kind .. id, seconds) end

local token = string.match(id, '^file%-(.*)output$') or string.match(id, '^file%-(.*)error$')
local batch = home .. 'batch:batch_' .. token
for _, name in ipairs({'output', 'error'}) do
  seconds = math.max(seconds, call('TTL', home .. 'file:file-' .. token .. name))
end
if call('TTL', batch) > seconds then -- it has no expiry until it is retired
  call('EXPIRE', batch, seconds)
  call('EXPIRE', home .. 'idempotency:' .. cjson.decode(call('HGET', batch, 'idempotency_key') or '""'), seconds)
end
