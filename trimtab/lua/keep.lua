-- Included in next.lua and cancel.lua, whose locals it uses: keeps the results of deferred requests until their due
-- time plus the TTL, and leaves the others in `ordinary`.
-- Results that expire at about the same time share a hash. The expiry is rounded up by at most half of the time that is
-- left, to a multiple of a power of two, so there are at most five hashes for each doubling of that time.
ordinary = {}
for i = 1, #results, 2 do
  local id = results[i]
  local needed = due_at[id] and math.max(due_at[id], tonumber(call('ZSCORE', own .. 'needed', id)) or 0) or 0
  if needed > now then
    local step = 2 ^ math.floor(math.log((needed + ttl - now) / 2) / math.log(2))
    local expiry = math.ceil((needed + ttl) / step) * step
    local hash_name = string.format('until:%.0f', expiry)
    call('HSET', own .. 'results:' .. hash_name, id, results[i + 1])
    call('PEXPIREAT', own .. 'results:' .. hash_name, string.format('%.0f', expiry))
    kept_until = math.max(kept_until, expiry)
    if call('SADD', own .. 'results', hash_name) == 1 then
      for _, other in ipairs(call('SMEMBERS', own .. 'results')) do
        if (tonumber(match(other, '^until:(%d+)$')) or now) < now then
          call('SREM', own .. 'results', other)
        end
      end
    end
  else
    ordinary[#ordinary + 1] = id
    ordinary[#ordinary + 1] = results[i + 1]
  end
end
