-- Reads what this member still owns: nobody reads a partition that somebody else has taken meanwhile.
-- KEYS: owners, then streams. ARGV: member, group, most entries per stream, then for each stream its partition and where to read on.
-- All members read under one name, so what one of them has not acknowledged is found by the next.
-- Gives the entries and, if there are none, up to where each stream was read.
local streams, ids = {}, {}
for i = 2, #KEYS do
  if redis.call('HGET', KEYS[1], ARGV[2 * i]) == ARGV[1] then
    streams[#streams + 1] = KEYS[i]
    ids[#ids + 1] = ARGV[2 * i + 1]
  end
end
if #streams == 0 then return { {}, {} } end
local command = { 'XREADGROUP', 'GROUP', ARGV[2], 'outbox', 'COUNT', ARGV[3], 'STREAMS' }
for _, stream in ipairs(streams) do command[#command + 1] = stream end
for _, id in ipairs(ids) do command[#command + 1] = id end
local entries = redis.call(unpack(command))
if entries then return { entries, {} } end
local reached = {}
for _, stream in ipairs(streams) do
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
    local fields = {}
    for i = 1, #group, 2 do fields[group[i]] = group[i + 1] end
    if fields['name'] == ARGV[2] then
      reached[#reached + 1] = stream
      reached[#reached + 1] = fields['last-delivered-id']
    end
  end
end
return { {}, reached }
