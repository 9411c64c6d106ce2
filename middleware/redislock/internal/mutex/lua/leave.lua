-- Removes a token from the lock or the queue. If that frees the lock, the oldest waiter
-- gets it. The script can first queue the next caller of the same process.
--
-- KEYS     see queue.lua
-- ARGV[1]  token
-- ARGV[2]  lifetime of the token's tombstone in ms, or 0 if no acquire can still arrive
-- Only with a next caller:
-- ARGV[3]  token
-- ARGV[4]  TTL in ms
-- ARGV[5]  inbox channel, or ""
-- ARGV[6]  lifetime of the queue entry in ms
-- ARGV[7]  time that the caller has already waited, in µs
--
-- Replies 1   released
--         0   another token has the lock
--         -1  the lock does not exist
-- With a next caller, the reply is an array of that code and the elements of
-- acquire.lua's reply for that caller. Waiters ahead are not counted.
--
-- A lock that was already missing is not granted here. A restart may have lost it, and
-- only acquire.lua receives the grace period.

local RELEASED, TAKEN, MISSING = 1, 0, -1

local lock_key, queue_key = KEYS[1], KEYS[4]
local token, tombstone_life, next_token = ARGV[1], ARGV[2], ARGV[3]
local owner = redis.call('GET', lock_key)

-- Fast path. It comes before the remaining includes: see queue.lua.
local only_releases = owner == token and tombstone_life == '0' and not next_token
if only_releases and redis.call('EXISTS', queue_key) == 0 then
  redis.call('DEL', lock_key)
  return RELEASED
end

-- include acquire_codes.lua
-- include fence.lua
-- include queue.lua
-- include grant.lua

local status = RELEASED
if owner == token then
  redis.call('DEL', lock_key)
else
  status = owner and TAKEN or MISSING
  dequeue(token)
end

local now_us
if tombstone_life ~= '0' then
  now_us = now()
  add_tombstone(token, tombstone_life, now_us)
end

local ttl, inbox, entry_life, waited = ARGV[4], ARGV[5], ARGV[6], ARGV[7]
local waiter -- next_token, unless it was abandoned
if next_token then
  if owner == next_token then -- an earlier attempt has already granted the lock
    return {status, GRANTED, refresh_own_lock(ttl)}
  end

  now_us = now_us or now()
  if not has_tombstone(next_token, now_us) then
    waiter = next_token
    enqueue(waiter, ttl, inbox, entry_life, waited, now_us)
  end
end

local new_owner, fence, free_in
if status == RELEASED then
  new_owner, fence, free_in = grant(now_us, waiter)
end

if not next_token then
  return status
elseif not waiter then
  return {status, ABANDONED}
elseif new_owner == waiter then
  return {status, GRANTED, fence}
end

if status == TAKEN then
  free_in = redis.call('PTTL', lock_key)
end
local code = inbox == '' and MUST_SUBSCRIBE or QUEUED
return {status, code, highest_fence(now_us), free_in or 0, 0}
