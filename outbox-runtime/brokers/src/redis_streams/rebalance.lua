-- Renews a member's lease, removes expired members, and releases or acquires partitions to reach the member's fair
-- share. Uses the server's clock.
--
-- KEYS: members (sorted set, scored by lease expiry), owners (hash from partition to member)
-- ARGV: member, lease in milliseconds, partition count
-- Returns the kept and the acquired partitions. The caller must read an acquired partition's pending entries first.
local member, lease, partitions = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
-- The removal must be the first write. See `allow_oom.lua`.
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
redis.call('ZADD', KEYS[1], now + lease, member)
local fair_share = math.ceil(partitions / redis.call('ZCARD', KEYS[1]))
local kept, unowned = {}, {}
for partition = 0, partitions - 1 do
  local owner = redis.call('HGET', KEYS[2], partition)
  if owner == member then
    kept[#kept + 1] = partition
  elseif not owner or not redis.call('ZSCORE', KEYS[1], owner) then
    unowned[#unowned + 1] = partition
  end
end
while #kept > fair_share do
  redis.call('HDEL', KEYS[2], table.remove(kept))
end
local acquired = {}
for _, partition in ipairs(unowned) do
  if #kept + #acquired >= fair_share then break end
  redis.call('HSET', KEYS[2], partition, member)
  acquired[#acquired + 1] = partition
end
return { kept, acquired }
