-- Moves the limit of one policy between two publishes; how long it lives stays as it is.
-- KEYS  limit, fence
-- ARGV  epoch (0: whichever is stored), the limit that stood when this was decided, the new one, why
-- Replies {'ok' | 'epoch' | 'moved', stored epoch, limit}: refused because a newer leader has written, or because another limit stands by now.
local epoch, stored = tonumber(ARGV[1]), tonumber(redis.call('HGET', KEYS[2], 'epoch') or 0) or 0
local stands = redis.call('GET', KEYS[1])
if epoch ~= 0 and epoch < stored then return {'epoch', stored, stands or ''} end
if stands ~= ARGV[2] then return {'moved', stored, stands or ''} end
redis.call('SET', KEYS[1], ARGV[3], 'KEEPTTL')
redis.call('HSET', KEYS[2], 'epoch', string.format('%d', math.max(epoch, stored)), 'limit_reason', ARGV[4])
return {'ok', stored, ARGV[3]}
