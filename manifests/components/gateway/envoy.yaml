# Envoy configuration for `trimtab gateway`, which picks the server for each request and supplies the endpoint list. If the picker is down, Envoy uses
# least-request over the last list, within the pool of servers that have the request's service or model.
node: { id: gateway, cluster: trimtab, metadata: { trimtab-config: "2" } } # tells the picker that this file has pools and first-token reports
admin:
  address: { socket_address: { address: 0.0.0.0, port_value: 9901 } }
  allow_paths: [{ exact: /ready }, { prefix: /stats }, { prefix: /clusters }] # read-only admin paths
overload_manager: # bodies are buffered for retries until the response ends, so shed new requests with 503 before the container is OOM-killed
  refresh_interval: 0.25s
  resource_monitors:
    - name: envoy.resource_monitors.fixed_heap
      typed_config: { "@type": type.googleapis.com/envoy.extensions.resource_monitors.fixed_heap.v3.FixedHeapConfig, max_heap_size_bytes: 900000000 }
  actions:
    - { name: envoy.overload_actions.shrink_heap, triggers: [{ name: envoy.resource_monitors.fixed_heap, threshold: { value: 0.5 } }] }
    - { name: envoy.overload_actions.stop_accepting_requests, triggers: [{ name: envoy.resource_monitors.fixed_heap, threshold: { value: 0.6 } }] }
bootstrap_extensions:
  - name: envoy.bootstrap.internal_listener
    typed_config: { "@type": type.googleapis.com/envoy.extensions.bootstrap.internal_listener.v3.InternalListener }
static_resources:
  listeners:
    - name: gateway
      address: { socket_address: { address: 0.0.0.0, port_value: 10000 } }
      continue_on_listener_filters_timeout: true # a client may connect long before it sends a request
      listener_filters: # distinguishes HTTP/2 from HTTP/1
        - name: envoy.filters.listener.http_inspector
          typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.listener.http_inspector.v3.HttpInspector }
      filter_chains:
        - filters: # HTTP/1
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: gateway
                stream_idle_timeout: 3600s # a long response may send nothing for minutes
                common_http_protocol_options: { max_connection_duration: 60s } # makes clients reconnect between responses, which spreads them to new replicas
                http1_safe_max_connection_duration: true
                http_protocol_options: { accept_http_10: true }
                upgrade_configs: [{ upgrade_type: websocket }]
                route_config: &routes
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      include_attempt_count_in_response: true # lets the picker detect unreachable servers
                      include_request_attempt_count: true # for x-trimtab-attempt
                      response_headers_to_remove: [x-trimtab-attempt]
                      request_body_buffer_limit: 67108864 # the largest body that can be retried on another server
                      routes:
                        - match: { prefix: /, headers: [{ name: content-type, string_match: { safe_regex: { regex: 'application/grpc([+;].*)?' } } }] }
                          route:
                            cluster: grpc_servers
                            timeout: 0s
                            retry_policy:
                              retry_on: connect-failure,refused-stream
                              num_retries: 3
                              retry_host_predicate: &other_hosts
                                - name: envoy.retry_host_predicates.previous_hosts
                                  typed_config: { "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate }
                              host_selection_retry_max_attempts: 5
                        - match: { prefix: / }
                          route:
                            cluster: servers
                            timeout: 0s # the client's own timeout applies
                            retry_policy: # retry only requests that no server has started processing
                              retry_on: connect-failure,refused-stream,retriable-headers
                              retriable_headers: # retry a rejected first attempt, if the picker's retry budget allows it
                                - { name: x-trimtab-attempt, string_match: { exact: 429 1 yes } }
                                - { name: x-trimtab-attempt, string_match: { exact: 503 1 yes } }
                              num_retries: 3
                              retry_host_predicate: *other_hosts
                              host_selection_retry_max_attempts: 5
                http_filters: &filters
                  - name: envoy.filters.http.ext_proc
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor
                      grpc_service: { envoy_grpc: { cluster_name: picker } }
                      failure_mode_allow: true
                      message_timeout: 0.2s
                      max_message_timeout: 3600s # the picker extends the timeout while it holds a request
                      processing_mode: { request_header_mode: SEND, response_header_mode: SEND, response_trailer_mode: SEND }
                      allow_mode_override: true # the picker asks for the bodies that hold a prompt or name the model, and for no others
                      forward_rules: # forward only the headers that the picker needs, so it never sees client credentials
                        allowed_headers:
                          patterns:
                            - exact: ":method"
                            - exact: ":path"
                            - exact: ":status"
                            - exact: content-encoding
                            - exact: content-length
                            - exact: content-type
                            - exact: grpc-status
                            - exact: x-envoy-attempt-count
                            - exact: x-session-id
                            - exact: x-stainless-retry-count
                            - exact: x-trimtab-priority # remove this line to ignore priorities
                            - exact: x-trimtab-service
                      metadata_options:
                        forwarding_namespaces: { untyped: [envoy.lb] }
                        receiving_namespaces: { untyped: [envoy.lb, trimtab] }
                  - name: envoy.filters.http.lua # finds first tokens, error events and the ids of stored responses; the rules for the last two are in trimtab/integrations/
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                      default_source_code:
                        inline_string: |
                          local LONGEST_EVENT_BYTES = 16384
                          local MAX_SCANNED_BYTES = 65536
                          local MAX_FALLBACK_BODY_BYTES = 4194304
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

                          -- Return a function that scans one chunk for the response's id, and returns whether to go on.
                          local function id_scanner(response)
                            local tail, remaining = '', MAX_SCANNED_BYTES
                            return function(bytes)
                              local text = tail .. bytes:sub(1, remaining)
                              local id = text:match('"id"%s*:%s*"(resp[_-][%w_-]+)"')
                              if id then response:streamInfo():dynamicMetadata():set('trimtab', 'response_id', id) end
                              tail, remaining = text:sub(-256), remaining - #bytes
                              return not id and remaining > 0
                            end
                          end

                          -- Without an answer from the picker, keep the request to the servers of its service or model.
                          function envoy_on_request(request)
                            local metadata = request:streamInfo():dynamicMetadata()
                            if metadata:get('envoy.lb') then return end
                            local headers = request:headers()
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

                          local function report_first_token(response)
                            local id = response:streamInfo():dynamicMetadata():get('envoy.lb')['trimtab-request']
                            local headers = {
                              [':method'] = 'POST', [':path'] = '/trimtab.gateway.Responses/FirstToken', [':authority'] = 'picker', ['content-type'] = 'application/grpc',
                            }
                            local message = string.char(0, 0, 0, 0, #id + 2, 10, #id) .. id -- gRPC's prefix, and field 1 of FirstToken
                            response:httpCall('picker', headers, message, 1000, true)
                          end

                          function envoy_on_response(response)
                            local content_type = response:headers():get('content-type') or ''
                            local has_events = content_type:lower():find('text/event-stream', 1, true)
                            local picked = response:streamInfo():dynamicMetadata():get('trimtab')
                            local scan_for_id = picked and picked.report == 'response-id' and id_scanner(response)
                            local token_marker = picked and response:headers():get(':status') == '200' and picked.first_token
                            if not (has_events or scan_for_id or token_marker) then return end
                            local unfinished = '\n'
                            for chunk in response:bodyChunks() do
                              local bytes = chunk:getBytes(0, chunk:length())
                              if token_marker and (not has_events or bytes:find(token_marker, 1, true)) then
                                token_marker = nil
                                report_first_token(response)
                              end
                              if scan_for_id and not scan_for_id(bytes) then scan_for_id = nil end
                              if not (has_events or scan_for_id) then return end
                              local text = has_events and unfinished .. bytes or ''
                              unfinished = unfinished_event(text)
                              if #unfinished > LONGEST_EVENT_BYTES then
                                unfinished = unfinished:sub(-1)
                                text = text .. '\n'
                              end
                              local status = error_status(text)
                              if status then
                                response:streamInfo():dynamicMetadata():set('trimtab', 'error_event', status)
                                return
                              end
                            end
                          end
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                      upstream_http_filters: # num_retries alone cannot allow three connection attempts but only one rejection
                        - name: envoy.filters.http.header_mutation
                          typed_config:
                            "@type": type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation
                            mutations:
                              response_mutations:
                                - append:
                                    append_action: OVERWRITE_IF_EXISTS_OR_ADD
                                    header:
                                      key: x-trimtab-attempt
                                      value: "%RESP(:status)% %REQ(x-envoy-attempt-count)% %DYNAMIC_METADATA(envoy.lb:trimtab-may-retry)%"
                        - name: envoy.filters.http.upstream_codec
                          typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.upstream_codec.v3.UpstreamCodec }
                access_log: &failed_streams # reports to the picker: cut streams, error events, stored responses, and LLM clients that hang up
                  - name: envoy.access_loggers.http_grpc
                    filter:
                      or_filter:
                        filters:
                          - response_flag_filter: { flags: [UC, UR, UPE] }
                          - metadata_filter:
                              match_if_key_not_found: false
                              matcher: { filter: trimtab, path: [{ key: error_event }], value: { present_match: true } }
                          - metadata_filter:
                              match_if_key_not_found: false
                              matcher: { filter: trimtab, path: [{ key: response_id }], value: { present_match: true } }
                          - and_filter:
                              filters:
                                - response_flag_filter: { flags: [DC, DR] }
                                - metadata_filter:
                                    match_if_key_not_found: false
                                    matcher: { filter: trimtab, path: [{ key: report }], value: { present_match: true } }
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.access_loggers.grpc.v3.HttpGrpcAccessLogConfig
                      common_config:
                        log_name: failed_streams
                        grpc_service: { envoy_grpc: { cluster_name: picker } }
                        buffer_size_bytes: 0 # flush immediately, while the picker still tracks the request
        - filter_chain_match: { application_protocols: [h2c] }
          filters: # HTTP/2: httpx aborts all streams of a connection on GOAWAY, so only idle connections are closed
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: gateway
                stream_idle_timeout: 3600s
                common_http_protocol_options: { idle_timeout: 60s }
                route_config: *routes
                http_filters: *filters
                access_log: *failed_streams
    - name: waking # the only endpoint listed while the service is scaled to zero; if the picker dies, waiting requests retry here until a server exists
      internal_listener: {}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: waking
                stream_idle_timeout: 3600s
                route_config:
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      request_body_buffer_limit: 67108864
                      routes:
                        - match: { prefix: / }
                          route:
                            cluster: waking
                            timeout: 0s
                            retry_policy: # retry for ten minutes, with up to a second between attempts
                              retry_on: connect-failure
                              num_retries: 1200
                              retry_back_off: { base_interval: 1s, max_interval: 1s }
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
  clusters:
    - name: servers
      type: EDS
      eds_cluster_config:
        eds_config: &discovery
          resource_api_version: V3
          initial_fetch_timeout: 0s # stay unready until the endpoint list arrives
          api_config_source: &picker_api { api_type: GRPC, transport_api_version: V3, grpc_services: [{ envoy_grpc: { cluster_name: picker } }] }
      connect_timeout: 1s
      upstream_connection_options: &keepalive { tcp_keepalive: { keepalive_time: 10, keepalive_interval: 5, keepalive_probes: 3 } } # detects nodes that disappear without closing connections
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          common_http_protocol_options: { idle_timeout: 1s } # shorter than the servers' keep-alive timeouts: 5 s in uvicorn, 2 s in gunicorn
          explicit_http_config: { http_protocol_options: {} }
      circuit_breakers: &unlimited
        thresholds: [{ max_connections: 1000000, max_pending_requests: 1000000, max_requests: 1000000, max_retries: 1000000 }]
      load_balancing_policy: &picked_or_least_request
        policies:
          - typed_extension_config:
              name: envoy.load_balancing_policies.override_host
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.override_host.v3.OverrideHost
                override_host_sources: [{ metadata: { key: envoy.lb, path: [{ key: x-gateway-destination-endpoint }] } }]
                selected_host_key: { key: envoy.lb, path: [{ key: x-gateway-destination-endpoint-served }] }
                fallback_policy:
                  policies:
                    - typed_extension_config:
                        name: envoy.load_balancing_policies.subset
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.subset.v3.Subset
                          subset_selectors: [{ keys: [trimtab-pool] }]
                          list_as_any: true
                          allow_redundant_keys: true
                          fallback_policy: DEFAULT_SUBSET
                          default_subset: { trimtab-pool: "*" } # all servers of a gateway for one policy; none of a gateway for several
                          subset_lb_policy:
                            policies:
                              - typed_extension_config:
                                  name: envoy.load_balancing_policies.least_request
                                  typed_config: { "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.least_request.v3.LeastRequest }
    - name: picker
      type: STATIC
      connect_timeout: 1s
      circuit_breakers: *unlimited
      typed_extension_protocol_options: &http2
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: { http2_protocol_options: {} }
      load_assignment:
        cluster_name: picker
        endpoints: [{ lb_endpoints: [{ endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 9002 } } } }] }]
    - name: waking # the servers, or a closed port while there are none
      type: EDS
      eds_cluster_config: { eds_config: *discovery }
      connect_timeout: 1s
      circuit_breakers: *unlimited
    - name: grpc_servers # the same servers, over HTTP/2
      type: EDS
      eds_cluster_config: { eds_config: { resource_api_version: V3, initial_fetch_timeout: 0.1s, api_config_source: *picker_api } }
      connect_timeout: 1s
      upstream_connection_options: *keepalive
      typed_extension_protocol_options: *http2
      circuit_breakers: *unlimited
      load_balancing_policy: *picked_or_least_request
