-- Gives a request its server's base path, Host and API key, and makes that server's redirects lead to the gateway.
-- It runs for each attempt, on headers that all attempts share, so it always starts from the client's values.
-- luacheck: read globals KEYS HAS_API_KEYS

local SERVER_HEADER = 'x-trimtab-upstream' -- "TLS_VERSION=HOST[?]|BASE_PATH|KEY_OWNER|...", the endpoint's metadata
local KEY_PREFIX = 'x-api-key:' -- marks a key that goes into that header, as in pool/client.py

local function read_server(headers)
  local text = headers:get(SERVER_HEADER) or ''
  headers:remove(SERVER_HEADER)
  local host, mark, base_path, owners = text:match('=([^|?]*)(%??)|([^|]*)|(.*)$')
  return host or '', base_path or '', owners, text:find('^TLS'), mark == '?'
end

-- Filter state holds the client's values, because dynamic metadata would take its key to the access log service.
local function read_original(state)
  return (state:get('trimtab.original') or ''):match('^(.-)\n(.-)\n(.-)\n(.-)\n(.-)\n(.*)$')
end

local function save_original(state, headers)
  local values = {}
  local names = { ':scheme', ':authority', ':path', 'x-forwarded-host', 'authorization', 'x-api-key' }
  for position, name in ipairs(names) do
    values[position] = headers:get(name) or ''
  end
  state:set('trimtab.original', 'envoy.string', table.concat(values, '\n'))
  return unpack(values)
end

local function set_header(headers, name, value)
  if value == '' then headers:remove(name) else headers:replace(name, value) end
end

local function find_key(owners)
  for owner in (owners or ''):gmatch('[^|]+') do
    if KEYS[owner] then return KEYS[owner] end
  end
end

local function without_default_port(authority)
  return (authority:lower():gsub(':80$', ''):gsub(':443$', ''))
end

-- Web apps refuse a request whose Origin and Host differ, so a HOST with "?" does not apply to their own pages.
local function is_same_origin(headers, authority)
  local origin = (headers:get('origin') or ''):match('^%a+://(.+)$')
  return origin and without_default_port(origin) == without_default_port(authority)
end

function envoy_on_request(request)
  local headers = request:headers()
  local host, base_path, owners, _, keeps_page_host = read_server(headers)
  local is_anonymous = HAS_API_KEYS and headers:get(':method') == 'OPTIONS' and not headers:get('x-trimtab-tenant')
  local key = not is_anonymous and find_key(owners)
  local state = request:streamInfo():filterState()
  local _, authority, path, forwarded_host, authorization, api_key = read_original(state)
  if not authority then
    if not owners then return end -- a plain server
    _, authority, path, forwarded_host, authorization, api_key = save_original(state, headers)
  end
  if key and key:sub(1, #KEY_PREFIX):lower() == KEY_PREFIX then
    api_key = key:sub(#KEY_PREFIX + 1)
  elseif key then
    authorization = 'Bearer ' .. key
  end
  set_header(headers, 'authorization', authorization)
  set_header(headers, 'x-api-key', api_key)
  set_header(headers, 'x-forwarded-host', host ~= '' and forwarded_host == '' and authority or forwarded_host)
  if keeps_page_host and is_same_origin(headers, authority) then host = '' end
  headers:replace(':authority', host ~= '' and host or authority)
  headers:replace(':path', base_path .. path)
end

function envoy_on_response(response)
  local headers = response:headers()
  local host, base_path, _, is_https = read_server(headers)
  if is_https then response:streamInfo():filterState():set('trimtab.https', 'envoy.string', 'yes') end
  local location = headers:get('location')
  if not location then return end
  local scheme, authority = read_original(response:streamInfo():filterState())
  if not authority then return end
  local target, path = location:gsub('^[Hh][Tt][Tt][Pp][Ss]?:', ''):match('^//([^/?#]+)(.*)$')
  if target then
    target = without_default_port(target)
    if target ~= without_default_port(host) and target ~= without_default_port(authority) then return end
  elseif location:sub(1, 1) == '/' then
    path = location
  else
    return
  end
  local rest = path:sub(#base_path + 1)
  if path:sub(1, #base_path) == base_path and not rest:find('^[^/?#]') then path = rest end
  headers:replace('location', scheme .. '://' .. authority .. path)
end
