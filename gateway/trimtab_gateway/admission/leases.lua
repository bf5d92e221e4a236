-- Let one request use a queue worker's lease, or end that use.
-- KEYS[1]  string: "gateway id:use number:ms" of the request that uses the lease
-- ARGV     gateway id; use number; the lease, or "" to end the use; the key of the queue's leases; that of the
--          gateways' rows (see permits.lua). These two are only read, and an ACL must allow writing to all KEYS.
-- Reply    1 if the lease is live and no other gateway's request uses it, else 0
local call, gateway, lease = redis.call, ARGV[1], ARGV[3]
local PERMIT_MS = 3000 -- a silent gateway's uses end after this long, like its permits
local USE_MS = 3600000 -- and their keys expire after this long
local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local user, use, since = string.match(call('GET', KEYS[1]) or '', '^(%w+):(%d+):(%d+)$')

if lease == '' then
  if user == gateway and use == ARGV[2] then call('DEL', KEYS[1]) end
  return 0
end

local expiry = tonumber(call('ZSCORE', ARGV[4], lease))
if not expiry or expiry < now then return 0 end
if user and user ~= gateway then -- a gateway knows its own uses
  local is_valid, row = pcall(cjson.decode, call('HGET', ARGV[5], user) or '{}')
  local seen_at = math.max(tonumber(since), is_valid and type(row) == 'table' and tonumber(row.at) or 0)
  if now - seen_at < PERMIT_MS then return 0 end
end
call('SET', KEYS[1], string.format('%s:%s:%.0f', gateway, ARGV[2], now), 'PX', USE_MS)
return 1
