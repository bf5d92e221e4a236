-- Lets the router retry a reset connection, if the picker has found the request repeatable. responses.lua calls this.
-- luacheck: globals allow_failover

local function has_field(request, name)
  local key, tail = '"' .. name .. '"', ''
  for chunk in request:bodyChunks() do
    local text = tail .. chunk:getBytes(0, chunk:length())
    if text:find(key, 1, true) then return true end
    tail = text:sub(-#key)
  end
end

function allow_failover(request, route)
  local may_fail_over = route['trimtab-failover']
  if may_fail_over then
    request:headers():replace('x-envoy-retry-on', 'reset')
    request:headers():replace('x-trimtab-sent-bytes', '0') -- updated before each attempt, for attempts.lua
  end
  local state_field = route['trimtab-state-field']
  if state_field and has_field(request, state_field) then -- searched here, so that the picker need not read tensors
    local metadata = request:streamInfo():dynamicMetadata()
    metadata:set('envoy.lb', 'trimtab-may-retry', '429')
    if may_fail_over then metadata:set('envoy.lb', 'trimtab-failover', 'no') end
  end
end
