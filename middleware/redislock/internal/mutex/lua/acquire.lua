-- Grants the lock to a token if the lock is free and no waiter is older. Otherwise it
-- queues the token.
--
-- KEYS[1..5]  see queue.lua
-- KEYS[6]     interrupt: see interrupt.lua
-- ARGV[1]     token
-- ARGV[2]     TTL in ms
-- ARGV[3]     "try" does not queue, "wait" expects a grant message, "poll" expects none
-- ARGV[4]     inbox channel of the token's process, or "" if it is not subscribed
-- ARGV[5]     lifetime of the queue entry in ms
-- ARGV[6]     maximum number of waiters ahead, or 0 for no limit
-- ARGV[7]     time that the caller has already waited, in µs
-- ARGV[8]     remaining grace period after a restart, in ms
-- Only for a call with Work or Interrupt (see same_work.lua):
-- ARGV[9]     prefix of all inbox channels
-- ARGV[10]    work, or "" to skip the comparison
-- ARGV[11]    tokens that do not count as the same work, each between spaces
-- ARGV[12]    1 to interrupt the holder and to supersede older interrupting waiters,
--             except those with the same work
--
-- Replies:
--   fence, or {GRANTED, fence}                           the fast path saves the array
--   {BUSY, highest, free_in, ahead, in_grace}            only for a try
--   {QUEUED, highest, free_in, ahead, in_grace}
--   {MUST_SUBSCRIBE, highest, free_in, ahead, in_grace}  queued; subscribe, then repeat the acquire
--   {QUEUE_FULL, highest, free_in, ahead, in_grace}
--   {SAME_WORK, 0, 0, 0, 0, token}                       not queued, because token has the same work
--   {ABANDONED}                                          the token was abandoned or superseded
--
--   highest   every later grant has a greater fence
--   free_in   ms until the lock or the grace period expires, or -1 for never
--   ahead     number of older waiters
--   in_grace  1 if the lock is free but the grace period is running
--
-- The script is safe to repeat: a token finds its own lock or keeps its queue position.
-- A repeated command can arrive after the caller has left, and tombstones reject it.

-- include fence.lua

local lock_key, tombstones_key, queue_key = KEYS[1], KEYS[3], KEYS[4]
local token, ttl, grace_left = ARGV[1], ARGV[2], ARGV[8]

-- Fast path. It comes before the remaining includes: see queue.lua.
if grace_left == '0' and redis.call('EXISTS', lock_key, tombstones_key, queue_key) == 0 then
  return set_holder(token, ttl, now())
end

-- include acquire_codes.lua
-- include queue.lua
-- include grant.lua

local entries_key, interrupt_key = KEYS[5], KEYS[6]
local mode, inbox = ARGV[3], ARGV[4]
local entry_life, max_ahead, waited = ARGV[5], ARGV[6], ARGV[7]
local inbox_prefix, work, except = ARGV[9], ARGV[10], ARGV[11]
local interrupts = ARGV[12] == '1'

-- The token already has the lock if the caller has missed a reply or a grant message.
local owner = redis.call('GET', lock_key)
if owner == token then
  local fence = refresh_own_lock(ttl)
  if fence then
    return {GRANTED, fence}
  end
  owner = false -- without its fence counter, the lock counts as free
end

-- A restart may have lost the lock of a running holder, so the grace period allows no grant.
local now_us = now()
local grantable = false
local free_in
local in_grace = 0
if owner then
  free_in = redis.call('PTTL', lock_key)
elseif grace_left ~= '0' then
  free_in = tonumber(grace_left)
  in_grace = 1
else
  grantable = true
end

if has_tombstone(token, now_us) then
  dequeue(token)
  if grantable then
    grant(now_us) -- to the oldest of the other waiters
  end
  return {ABANDONED}
end

-- If the holder or a waiter has the same work, the caller can share that run and does not queue.
local same_run, waiters
if work and work ~= '' then
-- include same_work.lua
  waiters = redis.call('ZRANGE', queue_key, 0, -1)
  same_run = find_same_work(token, owner, waiters, work, inbox_prefix, except, now_us)
  if same_run and not grantable then
    dequeue(token)
    return {SAME_WORK, 0, 0, 0, 0, same_run}
  end
end

-- The first write is a deletion, so that a server with full memory continues the script.
-- enqueue restores the entry.
local wants_to_queue = mode ~= 'try' and not same_run
local was_queued
if wants_to_queue then
  was_queued = redis.call('HDEL', entries_key, token) == 1
end

-- A free lock goes to the oldest waiter. The caller queues first, because it can be the oldest.
local enqueued
if grantable then
  if wants_to_queue then
    enqueue(token, ttl, inbox, entry_life, waited, now_us)
    enqueued = true
  end

  -- grant returns nothing if it finds no live waiter. It can also select a token that an earlier
  -- acquire has queued.
  local new_owner, fence, new_ttl = grant(now_us, token)
  if new_owner == token then
    return {GRANTED, fence}
  elseif same_run then
    return {SAME_WORK, 0, 0, 0, 0, same_run}
  elseif new_owner then
    free_in = new_ttl
  elseif redis.call('EXISTS', queue_key) == 0 then
    return {GRANTED, set_holder(token, ttl, now_us)} -- a try, and no waiter is alive
  else
    free_in = 0 -- pop_oldest stopped at its limit of dead waiters
  end
end

if mode == 'try' then
  return {BUSY, highest_fence(now_us), free_in, 0, in_grace}
end

-- The limit of the queue applies only to a token that had no queue position yet.
if max_ahead ~= '0' and not was_queued then
  local others
  if enqueued then
    others = redis.call('ZCARD', queue_key) - 1
  elseif waiters then
    others = #waiters
  else
    others = redis.call('ZCARD', queue_key)
  end

  if others >= tonumber(max_ahead) then
    dequeue(token)
    return {QUEUE_FULL, highest_fence(now_us), free_in, others, in_grace}
  end
end

if not enqueued then
  enqueue(token, ttl, inbox, entry_life, waited, now_us)
end
local ahead = redis.call('ZRANK', queue_key, token)

-- An interrupting caller supersedes the older interrupting waiters, and asks the holder to stop.
-- It spares the calls that have its own work.
if interrupts then
  -- A token is "<random>.<inbox address>.<work>", with "!" before the work if its call interrupts.
  -- Both patterns capture the address and the work.
  local interrupting_token = '^%w+%.(%w+)%.!(.*)$'
  local addressed_token = '^%w+%.(%w+)%.!?(.*)$'
  local _, own_work = string.match(token, interrupting_token)

  local tombstone_ms = 10000
  local older = ahead > 0 and redis.call('ZRANGE', queue_key, 0, ahead - 1) or {}
  for _, other in ipairs(older) do
    local address, other_work = string.match(other, interrupting_token)
    local shares_work = other_work ~= '' and other_work == own_work
    if address and not shares_work then
      dequeue(other)
      add_tombstone(other, tombstone_ms, now_us) -- its delayed acquire would interrupt this caller
      redis.pcall('PUBLISH', inbox_prefix .. address, other .. ' superseded')
      ahead = ahead - 1
    end
  end

  owner = redis.call('GET', lock_key) -- grant may have changed it
  local _, owner_work = string.match(owner or '', addressed_token)
  local shares_work = owner_work and owner_work ~= '' and owner_work == own_work
  if owner and not shares_work then
-- include interrupt_holder.lua
    interrupt_holder(interrupt_key, owner, redis.call('PTTL', lock_key), now_us, inbox_prefix)
  end
end

local code = QUEUED
if mode == 'wait' and inbox == '' then
  code = MUST_SUBSCRIBE
end
return {code, highest_fence(now_us), free_in, ahead, in_grace}
