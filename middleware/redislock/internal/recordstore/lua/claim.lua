-- Claims a record for the caller. Only the caller that has the claim runs the operation, so
-- this script keeps an operation, such as a payment, from running twice. It never replaces a
-- written record, or the claim or tombstone of a caller with a higher fence.
--
-- KEYS[1]  the record: a claim, a written result, or the tombstone of a dropped claim
-- ARGV[1]  the caller's fence, which is higher for each later holder of the lock
-- ARGV[2]  data of the claim
-- ARGV[3]  lifetime in ms
-- ARGV[4]  "1" to replace a claim with a lower fence. The outcome of that attempt is unknown,
--          so only a repeatable operation or a repair asks for this.
-- ARGV[5]  "1" to replace the caller's own tombstone too. A quorum drops a refused claim, and
--          can then try again with the same fence: see quorumStore.Claim. Otherwise the
--          tombstone must reject a claim command that arrives after its drop.
--
-- Replies "" if the caller has the claim, and otherwise the stored value.

-- record.lua reads the key. It sets free if the key is missing or has an older caller's tombstone.
-- include record.lua

local data, lifetime = ARGV[2], ARGV[3]
local may_take_over = ARGV[4] == '1'
local may_revive = ARGV[5] == '1'

local repeats_own_claim = claimed and stored_fence == own_fence -- the first reply was lost
local replaces_older_claim = claimed and may_take_over and stored_fence < own_fence
local revives_own_tombstone = dropped and may_revive and stored_fence == own_fence

if free or repeats_own_claim or replaces_older_claim or revives_own_tombstone then
  redis.call('SET', KEYS[1], 'c' .. ARGV[1] .. ' ' .. data, 'PX', lifetime)
  return ''
end
return redis.call('GET', KEYS[1])
