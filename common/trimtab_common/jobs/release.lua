-- Shorten the life of an output file that has been fetched or is being deleted, and then of its batch. This works at
-- maxmemory, and does nothing for any other file, or a second time.
-- KEYS[1]: the file's hash. records.py describes the other keys, which have the same hash tag.
-- ARGV: the time, and the seconds for which the file is still kept.
local call = redis.call
local home, id = string.match(KEYS[1], '^(.*:)file:(.*)$')
local now, seconds = tonumber(ARGV[1]), tonumber(ARGV[2])

local function seconds_left(file) -- the gateway's Redis user may not call TTL
  return (call('HGET', file, 'expires_at') or now) - now
end

if call('HDEL', KEYS[1], 'is_unfetched') == 0 or seconds_left(KEYS[1]) <= seconds then return end

call('HSET', KEYS[1], 'expires_at', now + seconds)
for _, kind in ipairs({'file:', 'chunks:', 'results:'}) do call('EXPIRE', home .. kind .. id, seconds) end

local token = string.match(id, '^file%-(.*)output$') or string.match(id, '^file%-(.*)error$')
local batch = home .. 'batch:batch_' .. token
for _, name in ipairs({'output', 'error'}) do
  seconds = math.max(seconds, seconds_left(home .. 'file:file-' .. token .. name))
end
if call('HEXISTS', home .. 'open_batches', 'batch_' .. token) == 0 then -- otherwise, retiring it sets its expiry
  call('EXPIRE', batch, seconds)
  call('EXPIRE', home .. 'idempotency:' .. cjson.decode(call('HGET', batch, 'idempotency_key') or '""'), seconds)
end
