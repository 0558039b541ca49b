-- Renews a member of a group and gives it its share of the partitions. Only this server's clock counts.
-- Gives those that it has kept, and those that it has taken: what somebody else has left there is to be read first.
-- KEYS: members (by the end of their lease), owners (by partition). ARGV: member, lease in ms, partitions.
local member, lease, partitions = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('ZADD', KEYS[1], now + lease, member)
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
local share = math.ceil(partitions / redis.call('ZCARD', KEYS[1]))
local mine, free = {}, {}
for partition = 0, partitions - 1 do
  local owner = redis.call('HGET', KEYS[2], partition)
  if owner == member then
    mine[#mine + 1] = partition
  elseif not owner or not redis.call('ZSCORE', KEYS[1], owner) then
    free[#free + 1] = partition
  end
end
while #mine > share do
  redis.call('HDEL', KEYS[2], table.remove(mine))
end
local taken = {}
for _, partition in ipairs(free) do
  if #mine + #taken >= share then break end
  redis.call('HSET', KEYS[2], partition, member)
  taken[#taken + 1] = partition
end
return { mine, taken }
