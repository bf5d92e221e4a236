-- Keeps requests off a connection that has carried an error or a stream, after which servers such as uvicorn
-- and llama.cpp close it without notice. A filter cannot close a connection, but it can choose the connection pool.
-- Each request therefore borrows a pool for itself. One that is not given back ends with the cluster's idle timeout.
-- responses.lua calls this, because a filter of its own would cost more CPU time than its work.
-- luacheck: globals borrow_pool return_pool

-- A closed connection blocks one of 28,000 ports for a minute. This budget for each server keeps 16 workers below that.
local DROPS_PER_SECOND = 25
local DROP_BURST = 200
local FORGET_SECONDS = 60 -- bounds the table while pods come and go
local servers, pool_count = {}, 0

local function find_server(address)
  local now = os.time()
  if not servers[address] then
    for other, server in pairs(servers) do
      if now - server.used_at > FORGET_SECONDS then servers[other] = nil end
    end
    servers[address] = { free_pools = {}, drops_left = DROP_BURST, used_at = now }
  end
  local server = servers[address]
  local earned = DROPS_PER_SECOND * math.max(now - server.used_at, 0)
  server.drops_left = math.min(server.drops_left + earned, DROP_BURST)
  server.used_at = now
  return server
end

local function may_close_unannounced(headers, info)
  local status = tonumber(headers:get(':status'))
  if status >= 400 then return true end -- an exception handler may choose any status
  if info:filterState():get('trimtab.https') then return false end -- a handshake would delay every first token
  local has_events = (headers:get('content-type') or ''):find('^text/event%-stream')
  if not has_events and (headers:get('content-length') or status == 204 or status == 304) then return false end
  local route = info:dynamicMetadata():get('envoy.lb') or {}
  if route['trimtab-first-attempt'] then return true end -- a retry may have reached another kind of server
  if has_events then return route['trimtab-reuse'] ~= 'streams' end
  return not route['trimtab-reuse']
end

function borrow_pool(headers, info, route)
  local is_grpc = ((headers:get('content-type') or '') .. ';'):find('^application/grpc[+;]')
  if is_grpc then return end -- HTTP/2 announces a close
  local address = route and route['x-gateway-destination-endpoint'] or ''
  local pool = table.remove(find_server(address).free_pools)
  if not pool then
    pool_count = pool_count + 1
    pool = address .. ' ' .. pool_count
  end
  info:filterState():set('trimtab.pool', 'envoy.string', pool)
end

function return_pool(headers, info)
  local pool = info:filterState():get('trimtab.pool')
  if not pool then return end
  local server = find_server(pool:match('^%S*'))
  if server.drops_left > 0 and may_close_unannounced(headers, info) then
    server.drops_left = server.drops_left - 1
  else
    table.insert(server.free_pools, pool)
  end
end
