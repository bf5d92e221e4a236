-- Applies one CORS policy to all servers. They never see an allowed origin, so their own policies have no effect.
-- luacheck: read globals ORIGINS

local PREFLIGHT_SECONDS = '600'
local REFUSAL = '{"error": {"message": "This origin is not in --allow-origin.", "type": "invalid_request_error", '
  .. '"param": null, "code": "origin_not_allowed"}}'

function envoy_on_request(request)
  local headers = request:headers()
  local origin = headers:get('origin')
  if not origin then return end
  if not (ORIGINS['*'] or ORIGINS[origin:lower()]) then
    if origin:match('^%a+://(.*)$') == headers:get(':authority') then return end -- a page that the gateway serves
    return request:respond({ [':status'] = '403', ['content-type'] = 'application/json' }, REFUSAL)
  end
  local method = headers:get(':method') == 'OPTIONS' and headers:get('access-control-request-method')
  if method then
    return request:respond({
      [':status'] = '204', vary = 'Origin', ['access-control-allow-origin'] = origin,
      ['access-control-allow-methods'] = method, ['access-control-max-age'] = PREFLIGHT_SECONDS,
      ['access-control-allow-headers'] = headers:get('access-control-request-headers'),
    })
  end
  request:streamInfo():dynamicMetadata():set('trimtab.cors', 'allowed', '=' .. origin) -- never an empty value
  headers:remove('origin')
end

function envoy_on_response(response)
  local cors = response:streamInfo():dynamicMetadata():get('trimtab.cors')
  if not cors then return end
  local headers = response:headers()
  headers:replace('access-control-allow-origin', cors.allowed:sub(2))
  headers:replace('access-control-expose-headers', '*')
  headers:remove('access-control-allow-credentials')
  headers:add('vary', 'Origin')
end
