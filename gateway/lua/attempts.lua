-- Runs for each attempt. It tells the picker why Envoy has retried, and repeats only a first attempt that has reached
-- its server: the router has one limit for resets and refused connections, so one request could crash four servers.

local UNREACHABLE = '{"error":{"message":"The model server closed the connection before it responded.",'
  .. '"type":"server_error","param":null,"code":"server_unreachable"}}'

function envoy_on_request(request)
  local headers = request:headers()
  local attempt = headers:get('x-envoy-attempt-count')
  if attempt == '1' then return end
  local metadata = request:streamInfo():dynamicMetadata()
  local route = metadata:get('envoy.lb') or {}
  local was_refused = route['trimtab-first-attempt'] == 'refused'
  if not was_refused then metadata:set('envoy.lb', 'trimtab-first-attempt', 'failed') end
  if not route['trimtab-failover'] then return end
  local sent_bytes = headers:get('x-trimtab-sent-bytes') -- by all earlier attempts
  if attempt == '2' and (was_refused or route['trimtab-failover'] == 'yes') then
    metadata:set('envoy.lb', 'trimtab-first-bytes', sent_bytes)
  elseif sent_bytes ~= (route['trimtab-first-bytes'] or '0') then
    metadata:set('envoy.lb', 'x-gateway-destination-endpoint-served', false) -- this attempt's server is not to blame
    request:respond({ [':status'] = '503', ['content-type'] = 'application/json' }, UNREACHABLE)
  end
end

function envoy_on_response(response)
  local status = response:headers():get(':status')
  if status ~= '429' and status ~= '503' then return end
  local metadata = response:streamInfo():dynamicMetadata()
  if not (metadata:get('envoy.lb') or {})['trimtab-first-attempt'] then
    metadata:set('envoy.lb', 'trimtab-first-attempt', 'refused')
  end
end
