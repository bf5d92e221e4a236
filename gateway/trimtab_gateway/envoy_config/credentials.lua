-- Moves the client's key into the one header that the next filter checks, so that no server gets it.
-- This script lets nobody in: Envoy skips a script that fails, so the decision is left to api_key_auth.

local KEY_HEADER = 'x-trimtab-key'
local REMOVED_HEADERS = {
  'authorization', 'x-api-key', 'api-key', 'x-trimtab-tenant', 'x-trimtab-access', 'x-trimtab-models', KEY_HEADER,
}
local BASE64_DIGITS = 'ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/'

local function decode_base64(text)
  local bytes, pending, pending_bits = {}, 0, 0
  for digit in text:gmatch('[%w+/]') do
    pending = pending * 64 + BASE64_DIGITS:find(digit, 1, true) - 1
    pending_bits = pending_bits + 6
    if pending_bits >= 8 then
      pending_bits = pending_bits - 8
      bytes[#bytes + 1] = string.char(math.floor(pending / 2 ^ pending_bits))
      pending = pending % 2 ^ pending_bits
    end
  end
  return table.concat(bytes)
end

local function authorization_key(request)
  local authorization = request:headers():get('authorization') or ''
  local scheme, value = authorization:match('^(%a+)%s+(%S+)$')
  scheme = scheme and scheme:lower()
  if scheme == 'bearer' then return value end
  -- A browser also sends a saved password with other sites' requests, so it counts only on read-only routes.
  if scheme == 'basic' and request:metadata():get('accepts_password') then
    request:streamInfo():dynamicMetadata():set('trimtab.key', 'is_password', true)
    return decode_base64(value):match('^[^:]*:(%g+)$')
  end
end

function envoy_on_request(request)
  local headers = request:headers()
  local key = authorization_key(request) or headers:get('x-api-key') or headers:get('api-key')
  for _, name in ipairs(REMOVED_HEADERS) do headers:remove(name) end
  if request:metadata():get('is_exempt') then
    local length = headers:get('content-length') or '0' -- the buffer filter has measured any body without a length
    if length ~= '0' then request:respond({ [':status'] = '401' }, '') end
  elseif key then
    headers:add(KEY_HEADER, key)
    request:streamInfo():filterState():set('trimtab.key', 'envoy.string', key) -- for combine.lua; it is never sent
  end
end
