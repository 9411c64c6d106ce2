-- The common start of the record scripts.
--
-- KEYS[1]  record  string, in one of these formats:
--            "c<fence> <data>"  a claim
--            "w<data>"          a written record; on a quorum, "w<fence> <data>"
--            "d<fence> "        no record; claims up to that fence were dropped
-- ARGV[1]  the caller's fence

-- The whole record can be large. For a missing key, Kvrocks replies nil instead of "".
local head = redis.call('GETRANGE', KEYS[1], 0, 20) or ''
local state, fence_digits = string.match(head, '^([cd])(%d+) ')
local own_fence = tonumber(ARGV[1])
local stored_fence = tonumber(fence_digits or '') -- nil for a missing or written record

local claimed = state == 'c'
local dropped = state == 'd'
local free = head == '' or (dropped and stored_fence < own_fence)
