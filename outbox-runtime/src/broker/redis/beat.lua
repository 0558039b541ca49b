-- Prolongs the lease of a member that still has one. Only this server's clock counts.
-- KEYS: members (by the end of their lease). ARGV: member, lease in ms.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local until_now = redis.call('ZSCORE', KEYS[1], ARGV[1])
if until_now and tonumber(until_now) > now then
  redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
end
