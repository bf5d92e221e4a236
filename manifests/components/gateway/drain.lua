-- The preStop hook of Envoy's container. It returns once the pod has no more traffic, and the kubelet then stops Envoy.
-- If that never happens, or the statistics cannot be read, the pod's grace period ends the wait.
-- Envoy's image has no shell, so a second Envoy runs this script while it validates drain.yaml.
local ffi = require("ffi")

local ADMIN_PORT = 9901
local PICKER_PORT = 9002
local POLL_MILLISECONDS = 1000
-- Polls without a request after which the pod may stop. Load balancers need that long to drop it from their endpoints.
local QUIET_POLLS = 30
-- The same while a client keeps a connection open. Stopping closes it, which races with the client's next request.
local QUIET_POLLS_WHILE_CONNECTED = 90

local AF_INET, SOCK_STREAM = 2, 1
local TCP_ESTABLISHED = "01"

ffi.cdef([[
int socket(int domain, int type, int protocol);
int connect(int fd, const void *address, unsigned int length);
long read(int fd, void *buffer, size_t size);
long write(int fd, const void *buffer, size_t size);
int close(int fd);
int poll(void *fds, unsigned long count, int milliseconds);
void _exit(int status);
struct address { uint16_t family; uint8_t port[2]; uint8_t host[4]; uint8_t padding[8]; };
]])

-- Return the response of Envoy's admin interface for a path; empty if it cannot be reached.
local function get_admin(path)
  local port_bytes = { math.floor(ADMIN_PORT / 256), ADMIN_PORT % 256 }
  local address = ffi.new("struct address", AF_INET, port_bytes, { 127, 0, 0, 1 })
  local request = "GET " .. path .. " HTTP/1.1\r\nHost: admin\r\nConnection: close\r\n\r\n"
  local buffer = ffi.new("char[4096]")
  local response = ""
  local fd = ffi.C.socket(AF_INET, SOCK_STREAM, 0)
  if ffi.C.connect(fd, address, ffi.sizeof(address)) == 0 and ffi.C.write(fd, request, #request) == #request then
    local size = ffi.C.read(fd, buffer, ffi.sizeof(buffer))
    while size > 0 do
      response = response .. ffi.string(buffer, size)
      size = ffi.C.read(fd, buffer, ffi.sizeof(buffer))
    end
  end
  ffi.C.close(fd)
  return response
end

-- Return the requests so far, the requests in flight and the open connections; each is nil if it is unknown.
local function read_traffic()
  local stats = get_admin("/stats?filter=http.gateway.downstream_")
  local function stat(name)
    return tonumber(stats:match("http%.gateway%.downstream_" .. name .. ": (%d+)"))
  end
  return stat("rq_total"), stat("rq_active"), stat("cx_active")
end

-- Return whether an Inference Extension gateway is connected to the picker, which is stopped after Envoy.
local function has_external_gateway()
  local picker_port = string.format("%04X", PICKER_PORT)
  for _, path in ipairs({ "/proc/net/tcp", "/proc/net/tcp6" }) do
    local file = io.open(path)
    local sockets = file and file:read("*a") or ""
    if file then
      file:close()
    end
    for host, peer, state in sockets:gmatch(": (%x+):" .. picker_port .. " (%x+):%x+ (%x+)") do
      if state == TCP_ESTABLISHED and peer ~= host then -- this pod's own Envoy connects from the same address
        return true
      end
    end
  end
  return false
end

local quiet_polls = 0
local previous_total = nil
repeat
  ffi.C.poll(nil, 0, POLL_MILLISECONDS)
  local total, in_flight, connections = read_traffic()
  local is_quiet = in_flight == 0 and total == previous_total and not has_external_gateway()
  quiet_polls = is_quiet and quiet_polls + 1 or 0
  previous_total = total
until quiet_polls >= (connections == 0 and QUIET_POLLS or QUIET_POLLS_WHILE_CONNECTED)
ffi.C._exit(0) -- or Envoy would load the script once more for its thread
