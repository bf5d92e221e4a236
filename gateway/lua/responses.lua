-- Finds first tokens, error events and the ids of stored responses, by the same rules as token_events.py and
-- trimtab/integrations/. It also routes by service or model while the picker is down, and on request notes the TTFT
-- and the tokens for the access log.
-- luacheck: read globals allow_failover borrow_pool return_pool

local LONGEST_ID_BYTES = 205
local LONGEST_EVENT_BYTES = 16384
local MAX_SCANNED_BYTES = 65536
local MAX_FALLBACK_BODY_BYTES = 4194304 -- bounds what is buffered to find the model
local SMALL_RESPONSE_BYTES = 65536 -- a larger one would keep its client waiting for the headers
local REPORT_OPTIONS = { timeout_ms = 1000, asynchronous = true, trace_sampled = false }
local EARLY_EVENT_TYPES = {
  ['response.created'] = true, ['response.queued'] = true, ['response.in_progress'] = true, ping = true,
}
local USAGE_FIELDS = { -- of OpenAI's and Anthropic's APIs, Ollama and llama.cpp
  prompt_tokens = 'input_tokens', input_tokens = 'input_tokens',
  prompt_eval_count = 'input_tokens', tokens_evaluated = 'input_tokens',
  completion_tokens = 'output_tokens', output_tokens = 'output_tokens',
  eval_count = 'output_tokens', tokens_predicted = 'output_tokens',
  cached_tokens = 'cached_tokens', cache_read_input_tokens = 'cached_tokens', cache_n = 'cached_tokens',
  cache_creation_input_tokens = 'cache_written_tokens',
}
local LONGEST_USAGE_FIELD_BYTES = 64
local ERROR_EVENTS = {
  '\nevent: ?error\r?\ndata:[^\n]*\n',
  '\nevent: ?response%.failed\r?\ndata:[^\n]*\n',
  '\ndata: ?{%s*"error"%s*:%s*[{"][^\n]*\n',
  '\ndata: ?{%s*"object"%s*:%s*"error"[^\n]*\n',
  '\ndata: ?{%s*"type"%s*:%s*"error"[^\n]*\n',
  '\ndata: ?{%s*"type"%s*:%s*"response%.failed"[^\n]*\n',
}

local function error_status(text)
  if not (text:find('error', 1, true) or text:find('response.failed', 1, true)) then return end
  for _, pattern in ipairs(ERROR_EVENTS) do
    local event = text:match(pattern)
    if event then
      local is_invalid = event:find('"invalid_request_error"', 1, true)
      return event:match('"code"%s*:%s*(4%d%d)%D') or (is_invalid and '400' or '500')
    end
  end
end

local function unfinished_event(text)
  if text:sub(-2) == '\n\n' or text:sub(-3) == '\n\r\n' then return '\n' end
  return text:match('^.*\n\r?(\n.*)$') or text
end

-- Encode a protobuf string field of up to 16 KiB.
local function string_field(number, text)
  local length = #text < 128 and string.char(#text) or string.char(128 + #text % 128, math.floor(#text / 128))
  return string.char(8 * number + 2) .. length .. text
end

-- Send the picker a FirstToken (messages.proto), with the response's id if given.
local function report_progress(response, method, response_id)
  local route = response:streamInfo():dynamicMetadata():get('envoy.lb')
  local message = string_field(1, route['trimtab-request'])
  if response_id then
    local server = route['x-gateway-destination-endpoint-served'] or ''
    message = message .. string_field(2, response_id) .. string_field(3, server)
  end
  local headers = {
    [':method'] = 'POST', [':path'] = '/trimtab.gateway.Responses/' .. method,
    [':authority'] = 'picker', ['content-type'] = 'application/grpc',
  }
  local grpc_prefix = string.char(0, 0, 0, math.floor(#message / 256), #message % 256)
  response:httpCall('picker', headers, grpc_prefix .. message, REPORT_OPTIONS)
end

-- Return a function that scans one chunk for the response's id, and returns whether to go on.
local function id_scanner(response)
  local tail, remaining = '', MAX_SCANNED_BYTES
  return function(bytes)
    local text = tail .. bytes:sub(1, remaining)
    local id = text:match('"id"%s*:%s*"(resp[_-][%w_-]+)"')
    if id and #id <= LONGEST_ID_BYTES then report_progress(response, 'FirstToken', id) end
    tail, remaining = text:sub(-256), remaining - #bytes
    return not id and remaining > 0
  end
end

-- Return a function that scans one chunk, and returns whether it completes an event that follows the prefill.
local function token_scanner()
  local unfinished, has_data, is_early = '', false, false
  local function ends_token_event(line)
    if line == '' or line == '\r' then
      local is_token = has_data and not is_early
      has_data, is_early = false, false
      return is_token
    elseif line:find('^data:%s*%S') then
      has_data = true
      for name in line:gmatch('"type"%s*:%s*"([%w_.]+)"') do is_early = is_early or EARLY_EVENT_TYPES[name] end
    else
      is_early = is_early or EARLY_EVENT_TYPES[line:match('^event:%s*(%S+)') or '']
    end
  end
  return function(bytes)
    local text, start = unfinished .. bytes, 1
    while true do
      local line_end = text:find('\n', start, true)
      unfinished = text:sub(start, math.min((line_end or math.huge) - 1, start + LONGEST_EVENT_BYTES - 1))
      if not line_end then return false end
      if ends_token_event(unfinished) then return true end
      start = line_end + 1
    end
  end
end

local function set_fact(response, name, value)
  response:streamInfo():dynamicMetadata():set('trimtab.facts', name, value)
end

-- Return a function that scans one chunk for token counts. Generated text cannot match, as JSON escapes its quotes.
local function usage_scanner(response)
  local tail, counts = '', {}
  return function(bytes)
    local text = tail .. bytes
    tail = text:sub(-2) == '\n\n' and '' or text:sub(-LONGEST_USAGE_FIELD_BYTES)
    local start = math.min(text:find('tokens', 1, true) or #text, text:find('_count"', 1, true) or #text)
    if start == #text then return end
    for field, count in text:sub(math.max(start - LONGEST_USAGE_FIELD_BYTES, 1)):gmatch('"([%l_]+)"%s*:%s*(%d+)%D') do
      if USAGE_FIELDS[field] and #count < 10 then
        counts[field] = tonumber(count)
        set_fact(response, USAGE_FIELDS[field], counts[field])
      end
    end
    local apart = (counts.cache_read_input_tokens or 0) + (counts.cache_creation_input_tokens or 0)
    if apart > 0 and counts.input_tokens and not counts.prompt_tokens then -- Anthropic's input leaves those out
      set_fact(response, 'input_tokens', counts.input_tokens + apart)
    end
  end
end

-- Return a function that scans one chunk and returns whether to go on, or nothing if there is nothing to look for.
local function body_scanner(response, picked)
  local content_type = response:headers():get('content-type') or ''
  local has_events = content_type:lower():find('text/event-stream', 1, true)
  local scan_for_id = picked and picked.report == 'response-id' and id_scanner(response)
  local is_ok = response:headers():get(':status') == '200'
  local scan_for_token = picked and is_ok and picked.first_token and token_scanner()
  local facts = picked and is_ok and response:streamInfo():dynamicMetadata():get('trimtab.facts')
  local scan_for_usage = facts and facts.arrived_ms and usage_scanner(response)
  if not (has_events or scan_for_id or scan_for_token or scan_for_usage) then return end
  local unfinished = '\n'
  return function(bytes)
    if scan_for_token and (not has_events or scan_for_token(bytes)) then
      scan_for_token = nil
      report_progress(response, 'FirstToken')
      if scan_for_usage then set_fact(response, 'ttft_ms', response:timestamp() - facts.arrived_ms) end
    end
    if scan_for_usage then scan_for_usage(bytes) end
    if scan_for_id and not scan_for_id(bytes) then scan_for_id = nil end
    if not (has_events or scan_for_id or scan_for_usage) then return false end
    local text = has_events and unfinished .. bytes or ''
    unfinished = unfinished_event(text)
    if #unfinished > LONGEST_EVENT_BYTES then
      unfinished = unfinished:sub(-1)
      text = text .. '\n'
    end
    local status = error_status(text)
    if status then response:streamInfo():dynamicMetadata():set('trimtab', 'error_event', status) end
    return not status
  end
end

-- Return a function to call for each chunk. It tells the picker, at most once in an interval, that the server sends.
local function activity_reporter(response, interval_ms)
  response:streamInfo():dynamicMetadata():set('envoy.lb', 'trimtab-reports-activity', 'yes')
  local reported_ms = response:timestamp()
  return function()
    local now_ms = response:timestamp()
    if math.abs(now_ms - reported_ms) < interval_ms then return end -- the wall clock may be set back
    reported_ms = now_ms
    report_progress(response, 'Activity')
  end
end

-- Hold the headers until a small body is complete, and tell the picker, which can then refill the slot at once.
local function await_small_body(response)
  local length = tonumber(response:headers():get('content-length') or '')
  if not length or length > SMALL_RESPONSE_BYTES or response:headers():get(':status') ~= '200' then return false end
  response:body()
  response:streamInfo():dynamicMetadata():set('envoy.lb', 'trimtab-is-complete', 'yes')
  return true
end

-- Without an answer from the picker, keep the request to the servers of its service or model.
function envoy_on_request(request)
  local headers = request:headers()
  local metadata = request:streamInfo():dynamicMetadata()
  local route = metadata:get('envoy.lb')
  metadata:set('trimtab.upload', 'body', false) -- Envoy would send it again with the response's headers
  borrow_pool(headers, request:streamInfo(), route)
  if route then return allow_failover(request, route) end
  local service = headers:get('x-trimtab-service')
  if service then return metadata:set('envoy.lb', 'trimtab-pool', 'service:' .. service:lower()) end
  local length = tonumber(headers:get('content-length') or '0') or 0
  if length == 0 or length > MAX_FALLBACK_BODY_BYTES or not headers:get(':path'):find('^/v1/') then return end
  local body = request:body()
  local model
  for name in (body and body:getBytes(0, body:length()) or ''):gmatch('"model"%s*:%s*"([%g ]-)"') do
    if model and model ~= name then return end -- a nested field has the same name
    model = name
  end
  if model then request:streamInfo():dynamicMetadata():set('envoy.lb', 'trimtab-pool', 'model:' .. model) end
end

function envoy_on_response(response)
  return_pool(response:headers(), response:streamInfo())
  local picked = response:streamInfo():dynamicMetadata():get('trimtab')
  local scan = body_scanner(response, picked)
  if picked and picked.is_awaited and not scan and await_small_body(response) then return end
  local report_activity = picked and picked.activity_ms and activity_reporter(response, tonumber(picked.activity_ms))
  if not (scan or report_activity) then return end
  for chunk in response:bodyChunks() do
    if report_activity then report_activity() end
    if scan and not scan(chunk:getBytes(0, chunk:length())) then scan = nil end
    if not (scan or report_activity) then return end
  end
end
