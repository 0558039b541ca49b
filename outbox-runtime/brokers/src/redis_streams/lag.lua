-- Counts the entries that a group has not acknowledged, and detects entries that were trimmed before it read them.
--
-- KEYS: the streams
-- ARGV: group
-- Returns the count, or -1 if the server does not know it, and 1 if entries were lost. Then returns three IDs per
-- stream: the lowest pending one or '', the one after which unread entries begin, and the last one.
local function fields(list)
  local result = {}
  for i = 1, #list, 2 do result[list[i]] = list[i + 1] end
  return result
end
local function precedes(left, right)
  local left_time, left_index = string.match(left, '(%d+)-(%d+)')
  local right_time, right_index = string.match(right, '(%d+)-(%d+)')
  if left_time == right_time then return tonumber(left_index) < tonumber(right_index) end
  return tonumber(left_time) < tonumber(right_time)
end
local count, is_known, lost, ids = 0, true, 0, {}
for _, key in ipairs(KEYS) do
  local pending, delivered, last = '', '0-0', '0-0'
  if redis.call('EXISTS', key) == 1 then
    local stream = fields(redis.call('XINFO', 'STREAM', key))
    local group = { ['last-delivered-id'] = '0-0', pending = 0 }
    for _, candidate in ipairs(redis.call('XINFO', 'GROUPS', key)) do
      if fields(candidate).name == ARGV[1] then group = fields(candidate) end
    end
    local position = group['last-delivered-id']
    count = count + group.pending
    if group.pending > 0 then pending = redis.call('XPENDING', key, ARGV[1])[2] end
    local has_unread = stream['last-entry'] and precedes(position, stream['last-entry'][1])
    last = stream['last-generated-id']
    delivered = has_unread and position or last
    if position ~= last then
      -- Redis 7 has these counters. After a loss, the group's counter can stay too low, so the IDs must agree.
      local added, read = stream['entries-added'], group['entries-read'] or (position == '0-0' and 0)
      if added and read then
        count = count + math.max(math.min(added - read, stream.length), 0)
        local first = stream['first-entry']
        if added - read > stream.length and (not first or precedes(position, first[1])) then lost = 1 end
      elseif position == '0-0' then
        count = count + stream.length
      elseif has_unread then
        is_known = false
      end
    end
  end
  for _, id in ipairs({ pending, delivered, last }) do ids[#ids + 1] = id end
end
return { (is_known or lost == 1) and count or -1, lost, ids }
