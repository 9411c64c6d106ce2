-- Replaces the caller's claim with a tombstone, which rejects a delayed claim command.
--
-- KEYS[1], ARGV[1]  see record.lua
-- ARGV[2]  lifetime of the tombstone in ms, if the key has the caller's claim
-- ARGV[3]  its lifetime if the key is free, because the claim can still be on its way. Only this
--          tombstone lasts long, because a tombstone also rejects the late result of an older caller.
--
-- Replies 1, or 0 if the key has another value.

-- include record.lua

if dropped and stored_fence == own_fence then
  return 1 -- the first drop has chosen the lifetime
end

if free or stored_fence == own_fence then
  local lifetime = claimed and ARGV[2] or ARGV[3]
  redis.call('SET', KEYS[1], 'd' .. ARGV[1] .. ' ', 'PX', lifetime)
  return 1
end
return 0
