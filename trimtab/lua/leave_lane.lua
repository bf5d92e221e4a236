-- Included in next.lua and cancel.lua, whose locals it uses: removes the request `id`, which has ended, from its lane.
local its_lane = call('HGET', own .. 'lane_of', id)
if its_lane then
  call('HDEL', own .. 'lane_of', id)
  call('ZREM', own .. 'lane:' .. its_lane, id)
end
