-- Store one gateway's report, add its counts to the totals, and forget gateways that have long been silent.
-- KEYS[1]  the hash `Keys.traffic`
-- ARGV     the gateway's field; its report, or "" if it stops; its counts as JSON; then in seconds: the report's
--          validity, how long a silent gateway is kept, and the key's TTL
-- Reply    the number of gateways that see tasks
local key, field, report = KEYS[1], ARGV[1], ARGV[2]
local time = redis.call('TIME')
local now = tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)

redis.call('HSETNX', key, 'since', string.format('%.0f', now))
redis.call('HSET', key, 'at', string.format('%.0f', now))
redis.call('PEXPIRE', key, 1000 * ARGV[6])
for name, count in pairs(cjson.decode(ARGV[3])) do
  redis.call('HINCRBYFLOAT', key, name, string.format('%.6f', count))
end
if report == '' then
  redis.call('HDEL', key, field)
else
  redis.call('HSET', key, field, string.format('%.0f ', now + 1000 * ARGV[4]) .. report)
end

local observers, rows = 0, redis.call('HGETALL', key)
for i = 1, #rows, 2 do
  if rows[i]:find('^gateway:') then
    local valid_until = tonumber(rows[i + 1]:match('^%d+')) or 0
    if math.abs(now - valid_until) > 1000 * ARGV[5] then
      redis.call('HDEL', key, rows[i])
    elseif valid_until >= now and rows[i + 1]:find('"tasks":', 1, true) then
      observers = observers + 1
    end
  end
end
return observers
