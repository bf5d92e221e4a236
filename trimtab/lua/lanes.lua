-- Read and repair the lanes. A lane is an index of some queued requests, from which `next` can take them.
-- The backlog itself stays complete, so clients without lanes can share the queue.
-- KEYS: the queue's prefix and the limit; docs/queue-protocol.md lists all keys.
-- ARGV: a verb, and then
--   list, count: reply {now_us, unfinished requests, earliest deadline_ms, row, ...}. A row is {lane, queued,
--     position_us, priority, 1 if deferred}, with the figures of the lane's first request. The lanes that
--     have waited longest for a start come first
--   unassigned, rank, count: reply the ids that are in no lane, among `count` at this rank and at both ends
--   heads, count, lane: reply {id, its payload's first line, ...} for the lane's first requests, up to about 1 MiB
--   assign, id, lane, id, lane, ...: reply how many of these were still queued
local call = redis.call
local own = KEYS[1] .. ':3:'
local waiting, due, lanes, lane_of = own .. 'waiting', own .. 'due', own .. 'lanes', own .. 'lane_of'
local time = call('TIME')
local now_us = time[1] .. string.sub('00000' .. time[2], -6)
local removals_left = 1000 -- bounds the time for which a call blocks Redis

local function first_queued(key) -- removes the requests before it, which a client without lanes has taken or cancelled
  while true do
    local id, position = unpack(call('ZRANGE', key, 0, 0, 'WITHSCORES'))
    if not id or removals_left == 0 or call('ZSCORE', waiting, id) or call('ZSCORE', due, id) then
      return id, position
    end
    call('ZREM', key, id)
    call('HDEL', lane_of, id)
    removals_left = removals_left - 1
  end
end

local function list(count)
  local unfinished = 0
  for _, key in ipairs({waiting, due, own .. 'delayed', own .. 'leases'}) do
    unfinished = unfinished + call('ZCARD', key)
  end
  local deadline_ms = call('ZRANGE', own .. 'deadlines', 0, 0, 'WITHSCORES')[2] or 'inf'
  local reply = {now_us, unfinished, deadline_ms}
  for _, lane in ipairs(call('ZRANGE', lanes, 0, count - 1)) do
    local key = own .. 'lane:' .. lane
    local id, position = first_queued(key)
    if id then
      local priority = string.match(call('HGET', own .. 'records', id) or '', '^%d+:%d+:%d+:(%-?%d+)') or '0'
      reply[#reply + 1] = {lane, call('ZCARD', key), position, priority, call('ZSCORE', due, id) and 1 or 0}
    else
      call('ZREM', lanes, lane)
    end
  end
  return reply
end

local function unassigned(rank, count)
  local ids, seen = {}, {}
  for _, key in ipairs({waiting, due}) do
    local size = call('ZCARD', key)
    for _, first in ipairs(size > count and {0, rank % size, size - count} or {0}) do
      for _, id in ipairs(call('ZRANGE', key, first, first + count - 1)) do
        local lane = call('HGET', lane_of, id)
        if not (seen[id] or lane and call('ZSCORE', own .. 'lane:' .. lane, id)) then
          ids[#ids + 1], seen[id] = id, true
        end
      end
    end
  end
  return ids
end

local function heads(count)
  local reply, bytes_left = {}, 1048576 -- copying payloads blocks Redis
  for _, id in ipairs(call('ZRANGE', own .. 'lane:' .. ARGV[3], 0, count - 1)) do
    local payload = call('HGET', KEYS[1] .. ':requests', id) or ''
    reply[#reply + 1] = id
    reply[#reply + 1] = string.sub(payload, 1, string.find(payload, '\n', 1, true) or 0)
    bytes_left = bytes_left - #payload
    if bytes_left <= 0 then break end
  end
  return reply
end

local function assign()
  call('HDEL', lane_of, '') -- start with a write that needs no memory, so that a full Redis can drain
  local count = 0
  for i = 2, #ARGV, 2 do
    local id, lane = ARGV[i], ARGV[i + 1]
    local due_ms = call('ZSCORE', due, id)
    local position = due_ms and due_ms * 1000 or call('ZSCORE', waiting, id)
    local old_lane = call('HGET', lane_of, id)
    if old_lane then call('ZREM', own .. 'lane:' .. old_lane, id) end
    if position then
      call('HSET', lane_of, id, lane)
      call('ZADD', own .. 'lane:' .. lane, position, id)
      call('ZADD', lanes, 'NX', now_us, lane)
      count = count + 1
    end
  end
  return count
end

local verbs = {list = list, unassigned = unassigned, heads = heads, assign = assign}
return verbs[ARGV[1]](tonumber(ARGV[2]), tonumber(ARGV[3]))
