-- Shows the picker all headers and the body of a small POST that may have inputs, so that it can combine it.
-- luacheck: read globals INPUT_FIELDS HAS_TRUSTED_PROXIES

local MAX_BODY_BYTES = 8192 -- as INLINE_BODY_BYTES in uploads.lua, which has already waited for the body

local function has_inputs(text)
  for _, field in ipairs(INPUT_FIELDS) do
    if text:find(field, 1, true) then return true end
  end
end

-- The key check has removed the client's key, but a call must not mix two keys of one tenant.
local function describe_key(key)
  local digest = 0
  for position = 1, #key do digest = (digest * 1000003 + key:byte(position)) % 4294967291 end
  return string.format('x-trimtab-checked-key:%.0f', digest)
end

function envoy_on_request(request)
  local headers = request:headers()
  local length = tonumber(headers:get('content-length') or '') or 0
  if length == 0 or length > MAX_BODY_BYTES or headers:get(':method') ~= 'POST' then return end
  local content_type = headers:get('content-type') or ''
  if content_type:find('^application/grpc') or content_type:find('^application/connect%+') then return end
  local body = request:body()
  local text = body and body:getBytes(0, body:length()) or ''
  if not has_inputs(text) then return end
  local key = request:streamInfo():filterState():get('trimtab.key')
  local lines = { key and describe_key(key) }
  local metadata = request:streamInfo():dynamicMetadata()
  local upload = metadata:get('trimtab.upload') or {}
  local client = HAS_TRUSTED_PROXIES and upload.client -- the router would send only this address, and no forged one
  if client then lines[#lines + 1] = 'x-forwarded-for:' .. client end
  for name, value in pairs(request:headers()) do
    if not (client and name == 'x-forwarded-for') then lines[#lines + 1] = name .. ':' .. value end
  end
  metadata:set('trimtab.upload', 'headers', request:base64Escape(table.concat(lines, '\n'))) -- it must be UTF-8
  if not upload.body then
    metadata:set('trimtab.upload', 'combinable_body', request:base64Escape(text))
  end
end
