-- Reads from the streams that the member still owns. Checking ownership in the script makes it atomic with the read.
-- All members use the same Redis consumer name, so a new owner inherits the previous owner's pending entries.
--
-- KEYS: owners (hash from partition to member), then the streams
-- ARGV: member, group, maximum entries per stream, byte limit, then a partition and a start ID for each stream
-- Reads no further streams once the entries reach the byte limit.
-- Returns the entries and, if there are none, the group's last delivered ID for each stream.
local streams, ids = {}, {}
for i = 2, #KEYS do
  if redis.call('HGET', KEYS[1], ARGV[2 * i + 1]) == ARGV[1] then
    streams[#streams + 1] = KEYS[i]
    ids[#ids + 1] = ARGV[2 * i + 2]
  end
end
local batches, remaining = {}, tonumber(ARGV[4])
for i, stream in ipairs(streams) do
  local reply = redis.call('XREADGROUP', 'GROUP', ARGV[2], 'outbox', 'COUNT', ARGV[3], 'STREAMS', stream, ids[i])
  if reply then
    batches[#batches + 1] = reply[1]
    for _, entry in ipairs(reply[1][2]) do
      -- An entry that was deleted while pending has no fields.
      for _, field in ipairs(entry[2] or {}) do remaining = remaining - #field end
    end
    if remaining <= 0 then break end
  end
end
if #batches > 0 then return { batches, {} } end
local last_delivered = {}
for _, stream in ipairs(streams) do
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
    local fields = {}
    for i = 1, #group, 2 do fields[group[i]] = group[i + 1] end
    if fields['name'] == ARGV[2] then
      last_delivered[#last_delivered + 1] = stream
      last_delivered[#last_delivered + 1] = fields['last-delivered-id']
    end
  end
end
return { {}, last_delivered }
