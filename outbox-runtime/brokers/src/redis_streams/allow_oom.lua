-- Runs a command even if the server has reached `maxmemory`, so that a consumer can still start and drain its streams.
--
-- Redis refuses a command that may allocate only if it is the script's first write, so this starts with a removal that
-- changes nothing. The script flag `allow-oom` would require Redis 7.
--
-- KEYS: members (sorted set), the command's key
-- ARGV: the command and its arguments
redis.call('ZREM', KEYS[1], '')
return redis.pcall(unpack(ARGV))
