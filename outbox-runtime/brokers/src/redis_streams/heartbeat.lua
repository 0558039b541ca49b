-- Extends a member's lease unless it has already expired. Uses the server's clock.
--
-- KEYS: members (sorted set, scored by lease expiry)
-- ARGV: member, lease in milliseconds
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local expires_at = redis.call('ZSCORE', KEYS[1], ARGV[1])
if expires_at and tonumber(expires_at) > now then
  redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
end
