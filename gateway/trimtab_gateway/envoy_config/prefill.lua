-- Runs the prefill that the picker has planned, and gives the decode server the parameters for reading its blocks.
-- Bodies are edited as text, one top-level member at a time, so that all else reaches the servers byte for byte.

local TRANSFER = 'kv_transfer_params'
local NOT_FOR_DECODE = { [TRANSFER] = true }
local NOT_FOR_PREFILL = {
  [TRANSFER] = true, stream = true, stream_options = true,
  min_tokens = true, max_tokens = true, max_completion_tokens = true, max_output_tokens = true,
}
local HEADERS_NOT_FOR_PREFILL = { 'content-length', 'transfer-encoding', 'accept-encoding', 'x-trimtab-key-digest' }
local GENERATION_ROUTES = {
  completions = true, messages = true, responses = true, chat = true, invocations = true, generate = true,
}
local NO_BLOCKS_STATUS, UNREADABLE_STATUS = 501, 400
local QUOTE, BACKSLASH, COMMA = ('"\\,'):byte(1, 3)
local DEPTH_CHANGES = { [('{'):byte()] = 1, [('['):byte()] = 1, [('}'):byte()] = -1, [(']'):byte()] = -1 }

local function from_hex(digits)
  return string.char(tonumber(digits, 16))
end

local function unescape(text)
  return (text:gsub('\\u00(%x%x)', from_hex))
end

-- Return the position of the quote that ends the string which begins at `position`, or nil.
local function find_string_end(text, position)
  while true do
    position = text:find('"', position + 1, true)
    if not position then return end
    local backslashes = 0
    while text:byte(position - backslashes - 1) == BACKSLASH do backslashes = backslashes + 1 end
    if backslashes % 2 == 0 then return position end
  end
end

-- Call `visit(name, first, last)` for each top-level member, and return whether the text is one whole JSON object.
local function visit_members(text, visit)
  local first = text:match('^%s*{()') or text:match('^\239\187\191%s*{()')
  local position, depth, name = first, 1, nil
  while position and position <= #text do
    local byte = text:byte(position)
    depth = depth + (DEPTH_CHANGES[byte] or 0)
    if byte == QUOTE then
      local string_end = find_string_end(text, position)
      if not string_end then return false end
      name = name or unescape(text:sub(position + 1, string_end - 1))
      position = string_end
    elseif depth == 0 or (depth == 1 and byte == COMMA) then
      if name then visit(name, first, position - 1) end
      if depth == 0 then return not text:find('%S', position + 1) end
      first, name = position + 1, nil
    end
    position = position + 1
  end
  return false
end

-- Return a JSON object without the `dropped` members and with the `added` text, or nil if it is malformed.
local function edit(text, dropped, added)
  local kept, is_changed = {}, added ~= nil
  local is_object = visit_members(text, function(name, first, last)
    if dropped[name] then is_changed = true else kept[#kept + 1] = text:sub(first, last) end
  end)
  if not is_object then return end
  kept[#kept + 1] = added
  return is_changed and '{' .. table.concat(kept, ',') .. '}' or text
end

-- Return the prefill server's status, and the member with its transfer parameters.
local function call_prefill(request, plan, text)
  local added = ('"%s":1,"%s":{"do_remote_decode":true}'):format(plan.limit_field, TRANSFER)
  local body = edit(text, NOT_FOR_PREFILL, added)
  if not body then return UNREADABLE_STATUS end
  local headers = {}
  for name, value in pairs(request:headers()) do headers[name] = value end
  for _, name in ipairs(HEADERS_NOT_FOR_PREFILL) do headers[name] = nil end
  headers['x-trimtab-prefill'] = plan.server
  headers['x-data-parallel-rank'] = plan.rank
  local response, answer = request:httpCall('prefill', headers, body, { timeout_ms = tonumber(plan.timeout_ms) })
  if response[':status'] ~= '200' then return tonumber(response[':status']) end
  local transfer
  local is_object = visit_members(answer or '', function(name, first, last)
    if name == TRANSFER then transfer = answer:sub(first, last) end
  end)
  if is_object and transfer and transfer:find('^[^:]*:%s*{') then return 200, transfer end
  return NO_BLOCKS_STATUS
end

-- The call is awaited, so that the report reaches the picker before the decode server's response does.
local function report(request, plan, status)
  local headers = {
    [':method'] = 'POST', [':path'] = '/trimtab.gateway.Requests/Prefilled',
    [':authority'] = 'picker', ['content-type'] = 'application/grpc',
  }
  local message = plan.id .. ' ' .. status
  local options = { timeout_ms = 1000, trace_sampled = false }
  request:httpCall('picker', headers, string.char(0, 0, 0, 0, #message) .. message, options)
end

local function run_prefill(request, plan, text)
  local started_ms = request:timestamp()
  local status, transfer = call_prefill(request, plan, text)
  local metadata = request:streamInfo():dynamicMetadata()
  metadata:set('trimtab.facts', 'prefill_status', status)
  metadata:set('trimtab.facts', 'prefill_ms', request:timestamp() - started_ms)
  report(request, plan, status)
  return transfer
end

-- Without the picker the service is unknown, so no generation may name a prefill server or its blocks.
local function is_unrouted_generation(request)
  local route = request:streamInfo():dynamicMetadata():get('envoy.lb')
  if route and route['trimtab-request'] then return false end
  local path = (request:headers():get(':path') or ''):match('^[^?]*'):gsub('%%(%x%x)', from_hex)
  return GENERATION_ROUTES[path:match('/(%l+)$') or '']
end

local function may_be_json(headers)
  local content_type = (headers:get('content-type') or ''):lower()
  return headers:get(':method') == 'POST' and (content_type == '' or content_type:find('json', 1, true))
end

-- Python also reads JSON in UTF-16 and UTF-32, which this script cannot edit.
local function hides_transfer(text)
  return text:sub(1, 4):find('%z') and unescape(text:gsub('%z', '')):find(TRANSFER, 1, true)
end

function envoy_on_request(request)
  local plan = request:streamInfo():dynamicMetadata():get('trimtab.prefill')
  if not plan then
    if not is_unrouted_generation(request) then return end
    request:headers():remove('x-prefiller-host-port')
    plan = {}
  end
  local body = (plan.server or may_be_json(request:headers())) and request:body()
  if not body then return end
  local text = body:getBytes(0, body:length())
  if hides_transfer(text) then
    local problem = '"message":"' .. TRANSFER .. ' is set by the gateway; leave it out.","code":"reserved_parameter"'
    request:respond({ [':status'] = '400', ['content-type'] = 'application/json' }, '{"error":{' .. problem .. '}}')
  end
  local transfer = plan.server and run_prefill(request, plan, text)
  local may_have_transfer = text:find(TRANSFER, 1, true) or text:find('\\u00', 1, true)
  local edited = (transfer or may_have_transfer) and edit(text, NOT_FOR_DECODE, transfer)
  if edited and edited ~= text then
    request:body():setBytes(edited)
    if request:headers():get('content-length') then request:headers():replace('content-length', #edited) end
  end
end
