-- Asks the holder of a lock to stop.
--
-- KEYS[1]  lock: see queue.lua
-- KEYS[2]  interrupt  string: "<holder's token> <server time of the request in µs>"
-- ARGV[1]  prefix of all inbox channels
--
-- Replies 1 if the lock has a holder, and otherwise 0. If the server refuses the message
-- to the holder, the reply is the holder's token instead of 1.

local owner = redis.call('GET', KEYS[1])
if not owner then
  return 0
end

-- include interrupt_holder.lua

local t = redis.call('TIME')
local refused = interrupt_holder(KEYS[2], owner, redis.call('PTTL', KEYS[1]), t[1] * 1000000 + t[2], ARGV[1])
return refused and owner or 1
