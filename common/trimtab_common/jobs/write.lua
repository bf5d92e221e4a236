-- Updates the index. It follows entries.lua. Each verb checks the queue itself, so calls may repeat or overtake others.

call('SREM', index .. 'owners', '\n') -- after a write that needs no memory, Redis allows all others at maxmemory

-- The failures that are indexed by their end. With more, the list stays in order after more retries and erasures.
local MAX_LAST_FAILED = 100
local FINISHED_AT = '^' .. string.rep('[^,]*,', 5) .. '([%d.]+),' -- in a summary
local last_failed = index .. 'last_failed'

local batched = {ZREM = {}, ZADD = {}, HSET = {}, SADD = {}} -- one command for each key is much cheaper than one a job
local arrivals, outcomes = 0, {}

local function defer(command, key, first, second)
  local arguments = batched[command][key] or {}
  batched[command][key] = arguments
  arguments[#arguments + 1] = first
  arguments[#arguments + 1] = second
end

local function unlist(id, entry)
  for _, scope in ipairs(scopes_of(id, entry)) do
    defer('ZREM', index .. entry.state .. ':' .. scope, entry.created .. id)
  end
  if entry.state == 'failed' then defer('ZREM', last_failed, id) end
end

local function remove(id, entry)
  unlist(id, entry)
  call('HDEL', index .. 'entries', id)
end

local function store(id, entry, state, kept_until, summary)
  if summary == entry.summary then return end
  if state ~= entry.state then
    if state ~= 'queued' then outcomes[state] = (outcomes[state] or 0) + 1 end
    if entry.state then unlist(id, entry) end
    for _, scope in ipairs(scopes_of(id, entry)) do
      defer('ZADD', index .. state .. ':' .. scope, '0', entry.created .. id)
    end
  end
  if state == 'failed' then defer('ZADD', last_failed, string.match(summary, FINISHED_AT) or now_s, id) end
  local head = table.concat({state, entry.created, kept_until, entry.owner}, ' ')
  defer('HSET', index .. 'entries', id, head .. '\n' .. summary)
end

local function new_entry(owner, created_us)
  arrivals = arrivals + 1
  call('SADD', index .. 'owners', owner)
  return {owner = owner, created = string.format('%016.0f', created_us)}
end

-- Indexes a job whose outcome is not known, and has the queue report its end.
local function follow(id, entry, stage)
  defer('SADD', queue .. (stage == 'pending' and 'followed' or 'ended'), id)
  if entry.state == 'queued' then return end
  if entry.state and stage == 'pending' then arrivals = arrivals + 1 end
  store(id, entry, 'queued', '0', '')
end

-- ARGV: owner, then the ids that were just enqueued.
function verbs.add()
  for i = 3, #ARGV do
    local id = ARGV[i]
    local stage = stage_of(id)
    if stage then follow(id, read_entry(id) or new_entry(ARGV[2], now_s * 1e6 + time[2] + i), stage) end
  end
end

-- ARGV: how long a batch's line is listed, in seconds; then for each job: id, `created_us owner`, state, summary.
-- A missing entry is created only if the second is not empty. The summary is empty unless the job has ended.
function verbs.record()
  local line_kept_until = string.format('%.0f', now_s + ARGV[2])
  for i = 3, #ARGV, 4 do
    local id, origin, state, summary = unpack(ARGV, i, i + 3)
    local created_us, owner = string.match(origin, '^(%d+) (.*)$')
    local stage = stage_of(id)
    local entry = read_entry(id) or stage and owner and new_entry(owner, created_us)
    if entry and summary ~= '' and (stage == 'ended' or not stage and batch_of(id)) then
      store(id, entry, state, batch_of(id) and line_kept_until or '0', summary)
    elseif entry and stage then
      follow(id, entry, stage)
    elseif entry and not is_current(id, entry) then
      remove(id, entry)
    end
  end
end

-- ARGV: a batch, a state, and the most lines to remove. Returns how many there were.
function verbs.forget()
  local popped = call('ZPOPMIN', index .. ARGV[3] .. ':batch=' .. ARGV[2], ARGV[4])
  for i = 1, #popped, 2 do
    local id = string.match(popped[i], '^%d+(.*)$')
    local entry = read_entry(id)
    if entry then remove(id, entry) end
  end
  return #popped / 2
end

-- ARGV: the queue's arrivals at the start of a backfill that is now complete.
function verbs.caught_up()
  arrivals = ARGV[2] - (call('HGET', index .. 'progress', 'arrivals') or 0)
end

local reply = verbs[ARGV[1]]()
for command, keys in pairs(batched) do
  for key, arguments in pairs(keys) do call(command, key, unpack(arguments)) end
end
if batched.ZADD[last_failed] then call('ZREMRANGEBYRANK', last_failed, 0, -MAX_LAST_FAILED - 1) end
if arrivals > 0 then call('HINCRBY', index .. 'progress', 'arrivals', arrivals) end
for state, count in pairs(outcomes) do call('HINCRBY', index .. 'progress', state, count) end
return reply
