-- Find out whether Redis is full. Sets `overflow` if it is.

-- At maxmemory, Redis rejects a script's first write if it could need memory, and allows all after one that cannot.
-- Finished work is always stored. `overflow` is how much more its results took than its payloads freed while Redis was
-- full: nothing starts while that is large, yet a Redis that is full of payloads drains.
local overflow, overflow_changed
local probe = redis.pcall('ZADD', leases, 'XX', '0', '')
if probe ~= 0 and string.find(probe.err, 'OOM', 1, true) then
  call('SREM', own .. 'waited', '')
  overflow = tonumber(call('HGET', own .. 'overflow', 'bytes')) or 0
elseif has_rare_keys or probe ~= 0 then
  call('UNLINK', own .. 'overflow') -- also raises any other refusal of writes
end
