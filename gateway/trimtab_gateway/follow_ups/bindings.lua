-- Reads the bindings of some names, and writes those that are missing or have an expected value.
-- KEYS   the current generation (hash); the previous one (hash)
-- ARGV   the most names in a generation; the keys' TTL in ms; then, for each name: the name, the value that may be
--        replaced, and the new value or ""
-- Reply  each name's value afterwards, or ""
-- A name that is used moves to the current generation. A full generation replaces the previous one.
local current, previous = KEYS[1], KEYS[2]
local reply = {}

for index = 3, #ARGV, 3 do
  local name, expected, offered = ARGV[index], ARGV[index + 1], ARGV[index + 2]
  local recent = redis.call('HGET', current, name)
  local value = recent or redis.call('HGET', previous, name) or ''
  if offered ~= '' and (value == '' or value == expected) then value = offered end
  if value ~= '' and value ~= recent then redis.call('HSET', current, name, value) end
  reply[#reply + 1] = value
end

redis.call('PEXPIRE', current, ARGV[2])
if redis.call('HLEN', current) >= tonumber(ARGV[1]) then
  redis.call('UNLINK', previous)
  redis.call('RENAME', current, previous)
end
return reply
