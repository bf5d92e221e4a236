-- Change a batch atomically, if it has one of the expected statuses. Any call can be repeated.
-- KEYS: the batch's hash; its pending lines (number -> custom_id); the chunks of its output file, and of its error file
-- ARGV: the expected statuses, separated by spaces; a verb; and then for
--   set       field, value, ...
--   register  number, custom_id, ...: these lines are pending
--   record    number, 1 if it succeeded or else 0, its output line, ...: a line that is not pending is ignored
-- Reply: 1, or 0 if the batch has another status
local call, batch, pending = redis.call, KEYS[1], KEYS[2]
local status = call('HGET', batch, 'status')
if not (status and string.find(' ' .. ARGV[1] .. ' ', ' ' .. status .. ' ', 1, true)) then return 0 end
call('HDEL', pending, '') -- at maxmemory, Redis rejects a script whose first write needs memory
if ARGV[2] ~= 'record' then
  call('HSET', ARGV[2] == 'set' and batch or pending, unpack(ARGV, 3))
  return 1
end
local lines = {completed = {}, failed = {}}
for i = 3, #ARGV, 3 do
  if call('HDEL', pending, ARGV[i]) == 1 then
    table.insert(ARGV[i + 1] == '1' and lines.completed or lines.failed, ARGV[i + 2])
  end
end
for outcome, chunks in pairs({completed = KEYS[3], failed = KEYS[4]}) do
  if #lines[outcome] > 0 then
    local chunk = table.concat(lines[outcome])
    call('RPUSH', chunks, chunk)
    call('HINCRBY', batch, outcome, #lines[outcome])
    call('HINCRBY', batch, outcome .. '_bytes', #chunk)
  end
end
return 1
