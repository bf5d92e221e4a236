-- Applies a key's role: it refuses administrative routes, the status pages and a high priority without their grants.
-- api_key_auth names a key as "TENANT admin", "TENANT ACCESS" or "TENANT ACCESS MODELS".

local TENANT_HEADER, ACCESS_HEADER, MODELS_HEADER = 'x-trimtab-tenant', 'x-trimtab-access', 'x-trimtab-models'
-- A path that is percent-encoded more deeply is refused. The bound keeps the work for one request small.
local MAX_DECODINGS = 4
local REFUSAL =
  '{"error": {"message": "%s", "type": "invalid_request_error", "param": null, "code": "permission_denied"}}'

-- api_keys.py prepends COMMANDS, from the profiles: by method, the patterns of the paths that need `admin`.
-- luacheck: read globals COMMANDS
local STATUS = { '^/metrics/', '^/v1/metrics/', '^/prometheus/metrics/' }

-- Returns the path as the most lenient server would read it, with a slash at its end; nil if that is uncertain.
local function normalize(target)
  local path, count = target:match('^[^?]*'), 1
  for _ = 1, MAX_DECODINGS do
    path, count = path:gsub('%%(%x%x)', function(digits) return string.char(tonumber(digits, 16)) end)
    if count == 0 then break end
  end
  if count > 0 then return nil end
  local segments = {}
  for segment in path:lower():match('^[^?#%z]*'):gmatch('[^/\\]+') do
    segment = segment:match('^[^;]*'):gsub('[%c%s]', '')
    if segment == '..' then return nil end
    if segment ~= '.' and segment ~= '' then segments[#segments + 1] = segment .. '/' end
  end
  return '/' .. table.concat(segments)
end

-- A path may begin with services/NAME/ or services/NAMESPACE/NAME/, which the picker removes.
local function is_among(path, patterns)
  local readings = { path, path:match('^/services/[^/]+(/.*)'), path:match('^/services/[^/]+/[^/]+(/.*)') }
  for _, reading in ipairs(readings) do
    for _, pattern in ipairs(patterns) do
      if reading:find(pattern) then return true end
    end
  end
  return false
end

local function is_raised(priority)
  priority = priority:lower():match('^%s*(.-)%s*$')
  local is_named = priority == '' or priority == 'normal' or priority == 'low'
  return not (is_named or priority:find('^%-%d+$') or priority:find('^%+?0+$'))
end

-- Returns the grant that the request lacks, and what it is needed for; nil if the request may pass.
local function find_missing_grant(request)
  local headers = request:headers()
  local tenant, access, models = (headers:get(TENANT_HEADER) or ''):match('^(%S+) (%S+) ?(%S*)$')
  if access == 'admin' then
    headers:replace(TENANT_HEADER, tenant)
    local route = request:metadata()
    if route:get('is_jobs') or route:get('page_grant') then headers:replace('x-trimtab-admin', 'true') end
  elseif tenant then
    headers:replace(TENANT_HEADER, tenant)
    headers:replace(ACCESS_HEADER, access)
    if models ~= '' then
      headers:replace(MODELS_HEADER, models)
      request:clearRouteCache() -- a route without the picker may have matched
    end
  end
  access = headers:get(ACCESS_HEADER) -- a job has it from its submission
  if not access then return nil end
  local path, method = normalize(headers:get(':path') or ''), headers:get(':method')
  if not path or is_among(path, COMMANDS['*']) or is_among(path, COMMANDS[method] or {}) then
    return 'admin', 'This route'
  end
  local page_grant = request:metadata():get('page_grant') or (is_among(path, STATUS) and 'metrics')
  if page_grant and not (access:find(page_grant) or access:find('metrics')) then return page_grant, 'This page' end
  if not access:find('high%-priority') then
    local priority = headers:get('x-trimtab-priority') or ''
    if is_raised(priority) then return 'high-priority', 'Any priority but normal or low' end
    headers:remove('x-vllm-priority')
  end
end

function envoy_on_request(request)
  local has_run, grant, subject = pcall(find_missing_grant, request) -- Envoy would skip a script that fails
  if not has_run then grant, subject = 'admin', 'This request' end
  if not grant then return end
  local message = subject .. ' needs the grant `' .. grant .. '` in the key file, which this API key lacks.'
  -- A browser asks for another password only after 401. After 403, it keeps sending the same one.
  local status = request:streamInfo():dynamicMetadata():get('trimtab.key') and '401' or '403'
  local headers = { [':status'] = status, ['content-type'] = 'application/json', ['access-control-allow-origin'] = '*' }
  request:respond(headers, REFUSAL:format(message))
end
