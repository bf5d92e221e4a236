-- Find out how a list has moved since the previous reading, from digests of the items that were at its two ends.
-- KEYS: the list. ARGV: the budget, the previous length, and the previous digests of the left and of the right end.
-- Returns the length, then for each end how many items are in front of its previous first item, then each end's digests.
-- No item is returned.

local GONE, NOT_SEARCHED = -1, -2
local DIGEST_LENGTH = 16
local MAX_DIGESTS = 32 -- More let the search take longer strides, and cost more in every reading.
local MIN_DIGESTS = 2 -- Two show whether the items are equal.
local HASHED_BYTES = 1024 -- At each end of a longer item. Frameworks put a task's id there.
local REQUEUED_STRIDES = 4 -- How far the search goes back, for tasks that stopping workers have returned.
-- The budget is in bytes read. A command, and each node that LINDEX walks past, count as this many.
local COMMAND_COST, NODE_COST, NODE_BYTES = 4000, 60, 8192

local key = KEYS[1]
local budget = tonumber(ARGV[1])
local previous_length = tonumber(ARGV[2])
local length = redis.call('LLEN', key)
local spent = 0

-- Return the digest of the item that is `depth` items from the left (1) or right (2) end.
local function digest_at(side, depth)
  local item = redis.call('LINDEX', key, side == 1 and depth or -1 - depth)
  local nodes = math.min(depth, length - depth) * math.min(#item / NODE_BYTES, 1)
  spent = spent + COMMAND_COST + #item + nodes * NODE_COST
  if #item > 2 * HASHED_BYTES then
    item = #item .. string.sub(item, 1, HASHED_BYTES) .. string.sub(item, -HASHED_BYTES)
  end
  return string.sub(redis.sha1hex(item), 1, DIGEST_LENGTH)
end

-- Return an end's digests, joined.
local function mark(side)
  local digests = {}
  local limit = spent + budget / 4
  while #digests < math.min(length, MAX_DIGESTS) and (spent < limit or #digests < MIN_DIGESTS) do
    digests[#digests + 1] = digest_at(side, #digests)
  end
  return table.concat(digests)
end

local previous_depths = { {}, {} }
for side = 1, 2 do
  local joined = ARGV[2 + side]
  for depth = 0, #joined / DIGEST_LENGTH - 1 do
    previous_depths[side][string.sub(joined, depth * DIGEST_LENGTH + 1, (depth + 1) * DIGEST_LENGTH)] = depth
  end
end

local function has_first_item_at(side, depth)
  return depth >= 0 and previous_depths[side][digest_at(side, depth)] == 0
end

local shifts = { GONE, GONE }

-- Look for a remembered item at this depth from each end. One that is found tells where both ends must be.
local function probe(depth)
  for side = 1, 2 do
    local previous_depth = previous_depths[side][digest_at(side, depth)]
    if previous_depth == 0 or (previous_depth and has_first_item_at(side, depth - previous_depth)) then
      shifts[side] = depth - previous_depth
      local other_shift = length - previous_length - shifts[side]
      if has_first_item_at(3 - side, other_shift) then
        shifts[3 - side] = other_shift
      end
      return true
    end
  end
  return false
end

local function search()
  local stride = math.min(#ARGV[3], #ARGV[4]) / DIGEST_LENGTH
  if stride == 0 or length == 0 or probe(0) then
    return
  end
  local growth = math.max(length - previous_length, 0) -- the shift of the end that is pushed, if nothing has left
  local ranges = { { growth, length - 1 }, { math.max(growth - REQUEUED_STRIDES * stride, 0), growth } }
  for _, range in ipairs(ranges) do
    for depth = range[1], range[2] + stride - 1, stride do
      if spent > budget / 2 then
        shifts = { NOT_SEARCHED, NOT_SEARCHED }
        return
      end
      if probe(math.min(depth, length - 1)) then
        return
      end
    end
  end
end

search()
return { length, shifts[1], shifts[2], mark(1), mark(2) }
