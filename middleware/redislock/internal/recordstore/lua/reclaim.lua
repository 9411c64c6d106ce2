-- Like claim.lua, but also replaces a written record that has the data of the claim.
--
-- KEYS[1], ARGV[1] to ARGV[4]  see claim.lua
-- ARGV[5]  "1" on a quorum, whose written records start with a fence
--
-- Replies "" if the caller has the claim, and otherwise the stored value.

-- include record.lua

local value = redis.call('GET', KEYS[1])
local prefix = string.match(head, ARGV[5] == '1' and '^w%d+ ' or '^w')
if free or state == 'c' and (fence == own or ARGV[4] == '1' and fence < own)
    or prefix and value == prefix .. ARGV[2] then
  redis.call('SET', KEYS[1], 'c' .. ARGV[1] .. ' ' .. ARGV[2], 'PX', ARGV[3])
  return ''
end
return value
