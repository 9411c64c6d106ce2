-- Like claim.lua, but also replaces a written record that has the data of the claim.
--
-- KEYS[1], ARGV[1] to ARGV[4]  see claim.lua
-- KEYS[2]  receives the caller's fence; see restore.lua
-- ARGV[5]  "1" on a quorum, whose written records start with a fence
-- ARGV[6]  lifetime of KEYS[2] in ms
--
-- Replies "" if the caller has the claim, and otherwise the stored value.

-- include record.lua

local data, lifetime = ARGV[2], ARGV[3]
local may_take_over = ARGV[4] == '1'
local on_quorum = ARGV[5] == '1'

local value = redis.call('GET', KEYS[1])
local written_prefix = string.match(head, on_quorum and '^w%d+ ' or '^w')

local repeats_own_claim = claimed and stored_fence == own_fence
local replaces_older_claim = claimed and may_take_over and stored_fence < own_fence
local replaces_equal_record = written_prefix and value == written_prefix .. data

if free or repeats_own_claim or replaces_older_claim or replaces_equal_record then
  redis.call('SET', KEYS[1], 'c' .. ARGV[1] .. ' ' .. data, 'PX', lifetime)
  redis.call('SET', KEYS[2], ARGV[1], 'PX', ARGV[6])
  return ''
end
return value
