-- One client's exchange with the prefix log: append its new records, and return the records after its cursor.
-- KEYS   the log (stream); the salt of the hash key (string)
-- ARGV   the client's salt; its cursor (a stream id); the most records to return; the log's length; the keys' TTL in ms;
--        the channel on which to announce the client's id, or ""; the client's id; then its records
-- Reply  {the salt in force, then the id and text of each record}
-- The first client's salt applies to all. A client that offers another one reads from the start, and writes nothing.
local log, salt_key = KEYS[1], KEYS[2]
local offered, cursor, count, length, life, channel, client = unpack(ARGV, 1, 7)

local salt = redis.call('GET', salt_key)
if not salt then
  salt = offered
  redis.call('SET', salt_key, salt, 'PX', life)
end
if salt ~= offered then cursor = '0-0' end

local reply = {salt}
for _, entry in ipairs(redis.call('XRANGE', log, '(' .. cursor, '+', 'COUNT', count)) do
  reply[#reply + 1] = entry[1]
  reply[#reply + 1] = entry[2][2]
end

if #ARGV > 7 and salt == offered then
  for i = 8, #ARGV do
    redis.call('XADD', log, 'MAXLEN', '~', length, '*', 'r', ARGV[i])
  end
  redis.call('PEXPIRE', log, life)
  redis.call('PEXPIRE', salt_key, life)
end
if channel ~= '' then redis.pcall('PUBLISH', channel, client) end
return reply
