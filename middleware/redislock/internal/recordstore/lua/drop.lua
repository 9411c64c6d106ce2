-- Replaces the caller's claim with a tombstone, which rejects a delayed claim command.
--
-- KEYS[1], ARGV[1]  see record.lua
-- ARGV[2]  lifetime of the tombstone in ms
--
-- Replies 1, or 0 if the key has another value.

-- include record.lua

if free or stored_fence == own_fence then
  redis.call('SET', KEYS[1], 'd' .. ARGV[1] .. ' ', 'PX', ARGV[2])
  return 1
end
return 0
