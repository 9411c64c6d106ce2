-- Runs the fast path of leave.lua for n calls that have no tombstone and no next caller.
--
-- KEYS  n locks and n queues: see queue.lua
-- ARGV  n tokens
--
-- Replies with one element per call:
--   1    released
--   nil  nothing was changed; the call must run leave.lua

local n = #ARGV
local owners = redis.call('MGET', unpack(KEYS, 1, n))
local no_waiters = redis.call('EXISTS', unpack(KEYS, n + 1)) == 0

local replies, released = {}, {}
for i = 1, n do
  if owners[i] == ARGV[i] and (no_waiters or redis.call('EXISTS', KEYS[n + i]) == 0) then
    replies[i], released[#released + 1] = 1, KEYS[i]
  else
    replies[i] = false
  end
end
if #released > 0 then
  redis.call('DEL', unpack(released))
end
return replies
