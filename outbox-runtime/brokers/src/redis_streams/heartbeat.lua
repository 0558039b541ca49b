-- Extends a member's lease unless it has already expired. Uses the server's clock.
--
-- KEYS: members (sorted set, scored by lease expiry)
-- ARGV: member, lease in milliseconds
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
-- The removal must be the first write. See `allow_oom.lua`.
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
redis.call('ZADD', KEYS[1], 'XX', now + ARGV[2], ARGV[1])
