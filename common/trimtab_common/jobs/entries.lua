-- The start of both scripts of the index. KEYS[1] is the queue's prefix, and ARGV[1] the verb.
--   index:entries       hash: id -> `state created_us kept_until_s owner`, a line feed, and an ended job's summary
--   index:STATE:SCOPE   sorted set of cursors, which are `created_us` and the id. SCOPE: all, tenant=NAME or batch=ID
--   index:last_failed   sorted set: the ids of the latest failures, by the time of their end
--   index:owners        set of the tenants that have had a job
--   index:progress      hash: how many `arrivals` (with requeues) the index has seen, and how many of each final state
-- A running job is indexed as queued, so that starting it costs no write.
local call = redis.call
local queue, index = KEYS[1] .. ':', KEYS[1] .. ':index:'
local time = call('TIME')
local now_s = tonumber(time[1])
local verbs = {}

local result_hashes = {}
for i, name in ipairs(call('SMEMBERS', queue .. '3:results')) do
  result_hashes[i] = queue .. '3:results:' .. name
end

local function batch_of(id)
  return string.match(id, '^(batch_%w+)%.%d+$')
end

local function read_entry(id)
  local text = call('HGET', index .. 'entries', id) or ''
  local state, created, kept_until, owner, summary = string.match(text, '^(%l+) (%d+) (%d+) ([^\n]*)\n(.*)$')
  return state and {state = state, created = created, kept_until = kept_until, owner = owner, summary = summary}
end

local function scopes_of(id, entry)
  local batch = batch_of(id)
  return {'all', 'tenant=' .. entry.owner, batch and 'batch=' .. batch}
end

-- Returns what the queue holds of a job, without reading its body: 'pending', 'ended' or nil.
local function stage_of(id)
  if call('HEXISTS', queue .. 'reasons', id) == 1 then return 'ended' end
  if call('HEXISTS', queue .. 'requests', id) == 1 then return 'pending' end
  for _, hash in ipairs(result_hashes) do
    if call('HEXISTS', hash, id) == 1 then return 'ended' end
  end
end

local function is_current(id, entry)
  local stage = stage_of(id)
  if not stage then return tonumber(entry.kept_until) > now_s end -- a line whose batch has taken its result
  return (stage == 'pending') == (entry.state == 'queued')
end
